package idempotencytest_test //nolint:testableexamples // It needs a server and a *testing.T, so TestExampleRun runs it.

import (
	"os"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func testLabelIsCreatedOnce(t *testing.T) { //nolint:thelper // It is a test.
	idempotencytest.Run(t, os.Getenv("DATABASE_URL"), func(s *idempotencytest.Service) *message.Router {
		pool := s.Pool()
		s.Once(func() {
			_, err := pool.Exec(t.Context(), "create table label (order_id text)")
			require.NoError(t, err)
		})
		store, err := postgres.Open(t.Context(), pool)
		require.NoError(t, err)

		s.Check(func() {
			var orderID string
			require.NoError(t, pool.QueryRow(t.Context(), "select order_id from label").Scan(&orderID))
			require.Equal(t, "O-104", orderID)
		})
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
