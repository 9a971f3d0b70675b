package pooltest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"math"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Trips are the round trips of an event with one statement.
type Trips struct {
	// Plain is a transaction without the library.
	Plain int
	// Statement is a handler that executes the statement, and Transaction one whose repository opens a transaction for it.
	Statement, Transaction int
	// These fields are the same handlers behind a subscriber of package parking.
	ParkingStatement, ParkingTransaction int
}

// Ways execute one statement: in a transaction of the pool, on store.DB(), and in a transaction of store.DB().
type Ways struct {
	Plain, Statement, Transaction func(ctx context.Context) error
}

// WaysOf returns the ways of package sqlstore. The statement has no arguments, because some drivers would prepare it each time.
func WaysOf(t *testing.T, b sqltest.Backend) Ways {
	t.Helper()
	t.Cleanup(func() { require.NoError(t, b.DB().Close()) })
	insert := "insert into " + b.Schema + ".effect values ('label')"
	return Ways{
		Plain: func(ctx context.Context) error { return inTx(ctx, b.Pool, insert) },
		Statement: func(ctx context.Context) error {
			_, err := b.DB().ExecContext(ctx, insert)
			return err
		},
		Transaction: func(ctx context.Context) error { return inTx(ctx, b.DB(), insert) },
	}
}

// inTx is a repository that executes statements in a transaction of its own.
func inTx(ctx context.Context, db *sql.DB, statements ...string) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	for _, statement := range statements {
		if _, err := tx.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return tx.Commit()
}

// CountTrips sends events through a router. count returns the round trips of a function.
func CountTrips(t *testing.T, store idempotency.Store, ways Ways, count func(func()) int) Trips {
	t.Helper()
	logger := watermill.NopLogger{}
	lot, err := parking.New(t.Context(), store, parking.WithLogger(logger), parking.WithKey(func(msg *message.Message) string { return msg.UUID }))
	require.NoError(t, err)
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(logger))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, logger)
	require.NoError(t, err)
	idem.Install(router)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, logger)
	for name, way := range map[string]func(context.Context) error{"statement": ways.Statement, "transaction": ways.Transaction} {
		handle := func(msg *message.Message) error { return way(msg.Context()) }
		router.AddConsumerHandler(name, name, broker, handle)
		router.AddConsumerHandler("parking-"+name, "parking-"+name, lot.Subscriber("parking-"+name, broker), handle)
	}
	ended := make(chan error, 1)
	go func() { ended <- router.Run(t.Context()) }()
	defer func() {
		require.NoError(t, router.Close())
		require.NoError(t, await.Receive(t, ended))
	}()
	await.Receive(t, router.Running())

	// The first events prepare sessions and statements, and the search for due events may fall into a count.
	fewest := func(do func() error) int {
		trips := math.MaxInt
		for range 10 {
			trips = min(trips, count(func() { require.NoError(t, do()) }))
		}
		return trips
	}
	of := func(topic string) int {
		return fewest(func() error { return broker.Publish(topic, message.NewMessage(rand.Text(), nil)) })
	}
	trips := Trips{
		Plain:     fewest(func() error { return ways.Plain(t.Context()) }),
		Statement: of("statement"), Transaction: of("transaction"),
		ParkingStatement: of("parking-statement"), ParkingTransaction: of("parking-transaction"),
	}
	t.Logf("%+v", trips)
	return trips
}
