//go:build docs

package docs

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestParcelIsAnnounced tests a handler with an outbox, and needs no server. The testing guide has runInTest, and newAnnouncer
// stands for your code that publishes. Import modernc.org/sqlite for the driver.
func TestParcelIsAnnounced(t *testing.T) {
	db, err := sql.Open("sqlite", t.TempDir()+"/test.db?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)&_txlock=immediate")
	require.NoError(t, err)
	t.Cleanup(func() { db.Close() })
	store, err := sqlstore.Open(t.Context(), db, sqlstore.SQLite())
	require.NoError(t, err)
	broker := gochannel.NewGoChannel(gochannel.Config{}, nil)
	publisher, err := outbox.OpenPublisher(t.Context(), db, broker)
	require.NoError(t, err)
	t.Cleanup(func() { publisher.Shutdown() })
	router, err := newParcelRouter(store, broker, newAnnouncer(publisher))
	require.NoError(t, err)
	announced, err := broker.Subscribe(t.Context(), "parcels")
	require.NoError(t, err)
	publisher.Start(t.Context(), router)
	runInTest(t, router)

	require.NoError(t, broker.Publish("orders", message.NewMessage("1", []byte("O-104"))))

	require.Equal(t, "O-104", string((<-announced).Payload))
}
