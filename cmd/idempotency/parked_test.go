package main

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/parked"
)

// testParked shows, retries and discards a parked event.
func testParked(t *testing.T, c command) {
	t.Helper()
	env := make(map[string]string)
	for _, entry := range c.env {
		name, value, _ := strings.Cut(entry, "=")
		env[name] = value
	}
	store, closeStore, err := open(t.Context(), env["DATABASE_URL"], env["IDEMPOTENCY_SCHEMA"], false)
	require.NoError(t, err)
	defer closeStore()
	table := store.(parked.Store).ParkingTable()
	require.NoError(t, table.Migrate(t.Context()))
	event := parked.Event{Name: "ship", SubscriberID: "ship", EventID: "placed/1", Message: message.NewMessage("", []byte("Bergen"))}
	require.NoError(t, table.Park(t.Context(), event, parked.Failure{State: parked.Stuck, Error: "no rate"}, parked.Limits{}))

	require.Contains(t, c.succeeds(t, "", "event", "placed/1"), "Bergen")
	require.Contains(t, c.succeeds(t, "", "retry", "--yes", "ship", "1"), "action=retry")
	require.Contains(t, c.succeeds(t, "yes\n", "discard-group", "ship", parked.GroupOf("no rate")), "Discarded: 1 event.")
}
