package main

import (
	"context"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestOrderIsChargedOnce(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, "sqlite", func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open(s.Driver, s.DSN)
		require.NoError(s, err)
		s.Cleanup(func() { require.NoError(s, db.Close()) })
		_, err = db.ExecContext(s.Context(), "create table if not exists receipt (call text, order_id text, id text, primary key (call, order_id))")
		require.NoError(s, err)
		store, err := sqlstore.Open(s.Context(), db, sqlstore.SQLite())
		require.NoError(s, err)

		return s.Handle(store, (&shop{usesOnce: true}).handler(store.DB(), idempotency.Call[string, receipt]{
			Name: "charge",
			Do: func(_ context.Context, _, order string) (receipt, error) {
				s.Effect("", "charge of "+order)
				return receipt{ID: order}, nil
			},
		}))
	}, message.NewMessage("1", []byte("O-104")))
}
