package main

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestLabelIsCreatedOnce(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, "sqlite", func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open(s.Driver, s.DSN)
		require.NoError(s, err)
		s.Cleanup(func() { require.NoError(s, db.Close()) })
		_, err = db.ExecContext(s.Context(), "create table if not exists label (order_id text not null)")
		require.NoError(s, err)
		store, err := sqlstore.Open(s.Context(), db, sqlstore.SQLite())
		require.NoError(s, err)
		return s.Handle(store, createLabel(store.DB(), func(string, ...any) {}))
	}, message.NewMessage("1", []byte("O-104")))
}
