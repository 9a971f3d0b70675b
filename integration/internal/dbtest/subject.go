package dbtest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// WriteLabel inserts the effect "label".
const WriteLabel = "insert into effect values ('label')"

// Event is the claim of the event that [Deliver] delivers.
var Event = idempotency.Claim{SubscriberID: "shipping", EventID: "1", Topic: "orders"}

// Subject is a store under test.
type Subject struct {
	sqltest.Backend
	// Name has the database and the driver.
	Name string
}

// Is reports whether the name contains one of the words.
func (s Subject) Is(words string) bool { return containsAny(s.Name, words) }

// OpenPgxStore opens the store of package postgres on the same tables.
func (s Subject) OpenPgxStore(t *testing.T, config *pgxpool.Config, opts ...postgres.Option) *postgres.Store {
	t.Helper()
	config.ConnConfig.RuntimeParams["search_path"] = s.Schema
	store, err := postgres.New(t.Context(), pgtest.Open(t, config), opts...)
	require.NoError(t, err)
	return store
}

// Repository is code that knows nothing of the library.
type Repository func(ctx context.Context, db *sql.DB) error

// Subscribe returns a function that runs the repository for an event. The subscriber is new and has no retries.
func (s Subject) Subscribe(t require.TestingT, r Repository, opts ...idempotency.Option) func(eventID string) error {
	defaults := []idempotency.Option{idempotency.WithSubscriberPrefix(""), idempotency.WithSubscriberID(rand.Text()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{})}
	idem, err := idempotency.New(s.Store, append(defaults, opts...)...)
	require.NoError(t, err)
	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) { return nil, r(msg.Context(), s.DB()) })
	return func(eventID string) error {
		_, err := handle(message.NewMessage(eventID, nil))
		return err
	}
}

// RequireIdle checks that all connections are back in the pool, and that none is in a transaction.
func (s Subject) RequireIdle(t require.TestingT) {
	ctx := context.Background()
	// Package await polls too slowly for hundreds of programs.
	require.Eventually(t, func() bool { return s.Pool.Stats().InUse == 0 }, await.Patience, time.Millisecond)
	probe := "begin; rollback"
	if s.Is("PostgreSQL") {
		probe = "select 1 / (now() = statement_timestamp())::int"
	} else if s.Is("MySQL") {
		probe = "set transaction read write"
	}
	for range s.Pool.Stats().Idle {
		conn, err := s.Pool.Conn(ctx)
		require.NoError(t, err)
		defer func() { _ = conn.Close() }()
		_, err = conn.ExecContext(ctx, probe)
		if s.Is("Vitess") {
			// Vitess accepts the probe above even in a transaction.
			_, _ = conn.ExecContext(ctx, "savepoint probe")
			require.Error(t, ErrorOf(conn.ExecContext(ctx, "release savepoint probe")), "a connection of the pool is in a transaction")
		}
		require.NoError(t, err, "a connection of the pool is in a transaction")
	}
}

// Consumer returns a function that delivers event 1. The middleware does not repeat a handler that fails by itself.
func Consumer(t *testing.T, b sqltest.Backend, handler func(ctx context.Context, tx *sql.Tx) error) func() error {
	t.Helper()
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	handle := idem.Middleware(idempotency.Handler(func(ctx context.Context, tx *sql.Tx, _ *message.Message) ([]*message.Message, error) {
		return nil, handler(ctx, tx)
	}))
	return func() error {
		_, err := handle(message.NewMessage("1", nil))
		return err
	}
}

// Deliver delivers event 1 to a new [Consumer].
func Deliver(t *testing.T, b sqltest.Backend, handler func(ctx context.Context, tx *sql.Tx) error) error {
	t.Helper()
	return Consumer(t, b, handler)()
}

// Claim claims an event that must be new.
func Claim(t *testing.T, b sqltest.Backend, eventID string) idempotency.Tx {
	t.Helper()
	tx, _, err := b.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: eventID})
	require.NoError(t, err)
	require.NotNil(t, tx)
	return tx
}

// RequireEffects checks which effects are committed.
func RequireEffects(t *testing.T, b sqltest.Backend, want map[string]int) {
	t.Helper()
	effects, err := b.Effects(t.Context())
	require.NoError(t, err)
	require.Equal(t, want, effects)
}
