package idempotencytest_test //nolint:testableexamples // It needs a server and a *testing.T, so TestExampleRun runs it.

import (
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func testLabelIsCreatedOnce(t *testing.T) { //nolint:thelper // It is a test.
	idempotencytest.Run(t, os.Getenv("DATABASE_URL"), func(s *idempotencytest.Service) *message.Router {
		pool, err := pgxpool.New(t.Context(), s.DSN)
		require.NoError(t, err)
		s.Cleanup(pool.Close)
		_, err = pool.Exec(t.Context(), "create table if not exists label (order_id text)")
		require.NoError(t, err)
		store, err := postgres.Open(t.Context(), pool)
		require.NoError(t, err)

		return s.Handle(store, func(msg *message.Message) error {
			// Try replacing store.DB() with pool: the test fails because a crash repeats the insert.
			_, err := store.DB().Exec(msg.Context(), "insert into label (order_id) values ($1)", string(msg.Payload))
			return err
		})
	}, message.NewMessage("1", []byte("O-104")))
}

// To run this example, copy testLabelIsCreatedOnce into a test file and rename it TestLabelIsCreatedOnce. Point
// DATABASE_URL at a PostgreSQL server, such as postgres://postgres:secret@localhost.
func ExampleRun() {
	_ = testLabelIsCreatedOnce
}
