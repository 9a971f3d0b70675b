package idempotencytest_test

import (
	"runtime"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestFatalDuringARestartEndsTheTest(t *testing.T) {
	t.Parallel()

	// The earlier starts are for the migration, the baseline, its repeat and the first crash.
	const firstRestart = 5

	var starts, cleanups int
	failed := make(chan struct{})
	start := func(s *idempotencytest.Service) *message.Router {
		starts++
		if starts == firstRestart {
			close(failed)
			runtime.Goexit() // This is how Fatal ends a test.
		}
		s.Cleanup(func() { cleanups++ })

		pool, err := pgxpool.New(s.Context(), s.DSN)
		require.NoError(s, err)
		s.Cleanup(pool.Close)
		store, err := postgres.Open(s.Context(), pool)
		require.NoError(s, err)

		return s.Handle(store, func(msg *message.Message) error {
			s.Effect(msg.UUID, "email")
			return nil
		})
	}

	server := pgtest.URL(t)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		idempotencytest.Run(t, server, start, message.NewMessage("1", nil))
	}()

	// Start the timeout only at the failure, since the runs before it are slow on a busy machine.
	select {
	case <-failed:
	case <-ended:
	}
	select {
	case <-ended:
	case <-time.After(30 * time.Second):
		t.Fatal("Run hangs after start has failed")
	}

	require.Equal(t, firstRestart, starts)
	require.Equal(t, firstRestart-1, cleanups, "each earlier instance is cleaned up once")
}
