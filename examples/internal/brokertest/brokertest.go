// Package brokertest runs an example on its real broker and PostgreSQL.
package brokertest

import (
	"bufio"
	"context"
	"crypto/rand"
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// patience bounds the wait for events. With topics in PostgreSQL, the open transactions of other tests delay them.
const patience = 3 * time.Minute

// Run runs the shipping service and checks that each order gets one label. The variable holds the broker's address. It
// returns the topic.
func Run(t *testing.T, variable string, connect shipping.Connect) (topic string) {
	t.Helper()
	Address(t, variable)
	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	topic = "orders-" + strings.ToLower(rand.Text())
	publisher, subscriber, err := connect(topic, watermill.NopLogger{})
	require.NoError(t, err)
	in, out := io.Pipe()
	router, err := shipping.NewRouter(pool, topic, publisher, subscriber, out)
	require.NoError(t, err)
	const orders = 10

	require.NoError(t, shipping.PlaceOrders(publisher, topic, orders))
	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	defer time.AfterFunc(patience, func() { _ = in.Close() }).Stop() // events are missing
	outcomes := make(map[string]int)
	for lines := bufio.NewScanner(in); outcomes["processed"]+outcomes["duplicate"] < 2*orders && lines.Scan(); {
		outcome, _, _ := strings.Cut(lines.Text(), " ")
		outcomes[outcome]++
	}
	require.NoError(t, in.Close())
	require.NoError(t, router.Close())
	require.NoError(t, <-stopped)
	require.NoError(t, publisher.Close())

	require.Equal(t, map[string]int{"processed": orders, "duplicate": orders}, outcomes)
	var labels int
	require.NoError(t, pool.QueryRow(t.Context(), "select count(distinct order_id) from label having count(*) = count(distinct order_id)").Scan(&labels))
	require.Equal(t, orders, labels)
	return topic
}

// Address returns the broker's address from a variable. Without one the test fails; under -short it is skipped.
func Address(t *testing.T, variable string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("needs a broker")
	}
	address := os.Getenv(variable)
	if address == "" {
		t.Fatalf("%s is not set; run: make services && . .services/env", variable)
	}
	return address
}
