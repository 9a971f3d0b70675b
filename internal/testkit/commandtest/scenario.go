package commandtest

import (
	"database/sql"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// CheckAll runs each subcommand on an empty database. db leads to the same tables, and anHourAgo is SQL.
func (c Command) CheckAll(t *testing.T, db *sql.DB, dialect sqlstore.Dialect, anHourAgo string) {
	t.Helper()
	require.Contains(t, c.Succeeds(t, "", "migrate"), "up to date")
	require.Contains(t, c.Succeeds(t, "", "status"), "Nothing here needs you")
	_, err := db.ExecContext(t.Context(), `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic) values
			('shipping', 'order/1', `+anHourAgo+`, 'orders'), ('shipping', '-2', `+anHourAgo+`, 'orders');
		insert into idempotency_produced_message values ('shipping', 'order/1', 1, 'label', '{}', 'x');
		insert into idempotency_call values
			('payment', '1', '{"amount":12}', null, `+anHourAgo+`, 1, '', `+anHourAgo+`, null, null, null),
			('payment', '2', '{}', null, `+anHourAgo+`, 1, '', `+anHourAgo+`, null, null, null);
		insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at) values ('shipping', 'order/4', 'orders', 'failed', 'out of paper', `+anHourAgo+`)`)
	require.NoError(t, err)

	out := c.Succeeds(t, "", "status")
	require.Contains(t, out, "4 things need you")
	require.Contains(t, out, `{"amount":12}`)
	var status struct {
		UncertainCalls []struct{ Request struct{ Amount int } }
		Unpublished    []struct{ EventID string }
		Failed         []struct{ SubscriberID, EventID string }
	}
	out = c.Succeeds(t, "", "status", "--json")
	require.NotContains(t, out, "Example")
	require.NoError(t, json.Unmarshal([]byte(out), &status))
	require.Equal(t, 12, status.UncertainCalls[0].Request.Amount)
	require.Equal(t, "order/1", status.Unpublished[0].EventID)
	require.Equal(t, "shipping/order/4", status.Failed[0].SubscriberID+"/"+status.Failed[0].EventID)
	require.Contains(t, c.Succeeds(t, "", "event", "order/1"), "shipping will skip redeliveries, because it processed the event 1 hour ago")
	require.Contains(t, c.Succeeds(t, "", "event", "order/3"), "No matches were found")
	require.JSONEq(t, "[]", c.Succeeds(t, "", "event", "order/3", "--json"))

	c.Fails(t, "you didn't type yes", "forget", "shipping", "order/1")
	require.Contains(t, c.Succeeds(t, "yes\n", "discard", "shipping", "order/1"), "deleted without being published")
	c.Fails(t, "no match was found", "discard", "shipping", "order/1", "--yes")
	c.Succeeds(t, "", "forget", "--yes", "--", "shipping", "-2")
	c.Fails(t, "no match was found", "forget", "--yes", "--", "shipping", "-2")
	c.Fails(t, "the response isn't valid JSON", "executed", "payment", "1", "{", "--yes")
	c.Succeeds(t, "", "executed", "payment", "1", `{"id":"ch_1"}`, "--yes")
	c.Fails(t, "already has a response", "executed", "payment", "1", `{"id":"ch_2"}`, "--yes")
	require.Contains(t, c.Succeeds(t, "yes\n", "executed", "payment", "1", `{"id":"ch_2"}`), `{"id":"ch_1"}`)
	require.Contains(t, c.Succeeds(t, "", "event", "payment/1"), `{"id":"ch_2"}`)
	c.Fails(t, `is missing "id" and has "charge"`, "executed", "payment", "2", `{"charge":"ch_3"}`, "--yes")
	c.Succeeds(t, "", "not-executed", "payment", "2", "--yes")
	require.Contains(t, c.Succeeds(t, "", "event", "order/4"), "out of paper")
	c.Succeeds(t, "", "dismiss", "shipping", "order/4", "--yes")
	require.Contains(t, c.Succeeds(t, "", "status"), "Nothing here needs you")
	for _, args := range [][]string{{}, {"help"}, {"--help"}, {"statu", "--help"}} {
		require.Contains(t, c.Succeeds(t, "", args...), "Usage: idempotency COMMAND")
	}
	for _, name := range []string{"retry", "migrate", "write-migrations"} {
		for _, args := range [][]string{{"help", name}, {name, "--help"}, {name, "--force", "-h"}} {
			require.Regexp(t, "(?s)^Usage:\n  idempotency "+name+".*Example:", c.With("DATABASE_URL=").Succeeds(t, "", args...))
		}
	}
	for _, args := range [][]string{{"statu"}, {"help", "statu"}, {"event"}, {"event", "1", "2"}, {"forget", "1"}, {"correct", "1"}, {"status", "--force"}, {"migrate", "1"}} {
		c.With("DATABASE_URL=").Fails(t, "pass --help", args...)
	}
	c.Succeeds(t, "yes\n", "skip", "shipping", "order/5")
	require.Contains(t, c.Succeeds(t, "", "event", "order/5"), "skipped the event for shipping")
	require.Contains(t, c.Succeeds(t, "", "event", "der/"), "order/5")
	for _, spelling := range []string{"version", "--version"} {
		require.Regexp(t, `^version \S+, library [v(]\S+, go1`, c.With("DATABASE_URL=").Succeeds(t, "", spelling))
	}
	c.checkParked(t, db, dialect)
}

// checkParked shows, corrects, retries and discards a parked event.
func (c Command) checkParked(t *testing.T, db *sql.DB, dialect sqlstore.Dialect) {
	t.Helper()
	store, err := sqlstore.New(t.Context(), db, dialect, sqlstore.ForOperators())
	require.NoError(t, err)
	table := parked.Store(store).ParkingTable()
	event := parked.Event{Name: "ship", SubscriberID: "ship", EventID: "placed/1", Message: message.NewMessage("", []byte("Bergen"))}
	require.NoError(t, table.Park(t.Context(), event, parked.Failure{State: parked.Stuck, Error: "no rate"}, parked.Limits{}))

	require.Contains(t, c.Succeeds(t, "", "event", "placed/1"), "Bergen")
	file := filepath.Join(t.TempDir(), "payload")
	require.NoError(t, os.WriteFile(file, []byte("Oslo"), 0o600))
	require.Contains(t, c.Succeeds(t, "yes\n", "correct", "ship", "placed/1", file), "- Bergen\n  + Oslo")
	c.Fails(t, "pass a file instead, so that", "correct", "ship", "placed/1", "-")
	c.Fails(t, "pass the path of a file that contains the new payload", "correct", "ship", "placed/1", "{}")
	require.Contains(t, c.Succeeds(t, "", "retry", "--yes", "ship", "1"), "action=retry")
	require.Contains(t, c.Succeeds(t, "", "retry", "--yes", "ship", "placed/1"), "action=retry of=ship id=1")
	require.Contains(t, c.Succeeds(t, "", "retry-all", "--yes", "ship"), "requested for 1 event")
	require.Contains(t, c.Succeeds(t, "yes\n", "discard-group", "ship", parked.GroupOf("no rate")), "Discarded 1 event.")
	require.Contains(t, c.Succeeds(t, "", "event", "placed/1"), "discarded the event as part of a group for ship")
}
