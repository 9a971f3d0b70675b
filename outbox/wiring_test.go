package outbox_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func (s *service) errorsAtStart(t *testing.T, to message.Publisher) []string {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	log := &logtest.Log{}
	forwardUntil(ctx, t, s.newPublisher(t, to, outbox.WithLogger(log.Brief())))
	return log.With("error: ")
}

func TestPublishInAnotherDatabase(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s, log := setup(t), logtest.Default()
		config, linesOfEarlierTests := pgtest.Config(t, 4), len(log.With(s.schema))
		config.ConnConfig.Database = pgtest.Database(t, "")
		pool := pgtest.Open(t, config)
		db := openDB(t, pool)
		require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithSchema(s.schema)))
		publish := func() (errs [2]error) {
			ofPgx, err := pool.Begin(t.Context())
			require.NoError(t, err)
			ofSQL, err := db.BeginTx(t.Context(), nil)
			require.NoError(t, err)
			for i, tx := range []any{ofPgx, ofSQL} {
				errs[i] = s.Publish("labels", label(outbox.InTx(t.Context(), tx), ""))
			}
			require.NoError(t, ofPgx.Commit(t.Context()))
			require.NoError(t, ofSQL.Commit())
			return errs
		}

		// Nobody has opened the outbox of that database.
		for _, err := range publish() {
			require.ErrorIs(t, err, idempotency.ErrSetup)
		}

		// Another process may forward it.
		other := s.instance(t, db)
		require.Zero(t, publish())
		log.Await(t, s.schema, "database="+config.ConnConfig.Database)
		require.Equal(t, 2, other.waiting(t))

		// In a handler, the line goes to the middleware's logger.
		own := &logtest.Log{}
		idem, err := idempotency.New(s.store, idempotency.WithSubscriberID("shipping"), idempotency.WithLogger(own.Logger()))
		require.NoError(t, err)
		_, err = idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			return nil, other.Publish("labels", label(msg.Context(), ""))
		})(message.NewMessage("1", nil))
		require.NoError(t, err)
		own.Await(t, "another database", "subscriber=shipping")

		// This process forwards it.
		other.forward(t, newBroker())
		other.requireAllForwarded(t)
		isCovered, err := s.Covers(t.Context(), other.Outbox)
		require.NoError(t, err)
		require.True(t, isCovered)
		require.Empty(t, s.errorsAtStart(t, newBroker()))
		require.Len(t, log.With(s.schema), linesOfEarlierTests+1)
	})
}

// After enough messages in one database, the outbox expects the next one there too.
func TestPublishInAnotherDatabaseAfterAStreak(t *testing.T) {
	t.Parallel()
	const streak = 100
	s := setup(t)
	config := pgtest.Config(t, 2)
	config.ConnConfig.Database = pgtest.Database(t, "")
	otherPool := pgtest.Open(t, config)
	otherDB := openDB(t, otherPool)
	require.NoError(t, outbox.Migrate(t.Context(), otherDB, outbox.WithSchema(s.schema)))

	var plainInserts atomic.Int64
	config = pgtest.Config(t, 1)
	config.ConnConfig.Tracer = &tracer{before: func(_ context.Context, statement string) {
		if strings.HasPrefix(statement, "insert") && !strings.Contains(statement, "returning") {
			plainInserts.Add(1)
		}
	}}
	ownPool := pgtest.Open(t, config)
	publishIn := func(pool *pgxpool.Pool, count int) error {
		return pgx.BeginFunc(t.Context(), pool, func(tx pgx.Tx) (err error) {
			ctx := outbox.InTx(t.Context(), tx)
			for range count {
				err = errors.Join(err, s.Publish("labels", label(ctx, ""), label(ctx, "")))
			}
			return err
		})
	}

	require.NoError(t, publishIn(ownPool, streak+10))
	require.GreaterOrEqual(t, plainInserts.Load(), int64(10))
	require.Equal(t, 2*(streak+10), s.waiting(t))

	// Nobody has opened the outbox of that database.
	require.ErrorIs(t, publishIn(otherPool, 1), idempotency.ErrSetup)

	other := s.instance(t, otherDB)
	require.NoError(t, publishIn(otherPool, 1))
	require.Equal(t, 2, other.waiting(t))

	plainInserts.Store(0)
	require.NoError(t, publishIn(ownPool, 10))
	require.Zero(t, plainInserts.Load(), "the streak starts again")
	require.Equal(t, 2*(streak+20), s.waiting(t))
}

func TestFailoverIsNotAnotherDatabase(t *testing.T) {
	t.Parallel()
	s := setup(t)
	s.ForgetServer()

	isCovered, err := s.Covers(t.Context(), s.instance(t, s.db).Outbox)

	require.NoError(t, err)
	require.True(t, isCovered)
}
