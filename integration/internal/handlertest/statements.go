package handlertest

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// StatementsOfTheLibraryHideNoScenario has a handler that needs Serializable and writes to a named outbox. The first start of
// the service creates the tables, and each further start executes one of the changes.
func StatementsOfTheLibraryHideNoScenario(t *testing.T, server, driver string, dialect sqlstore.Dialect, changes ...string) {
	t.Helper()
	setup := [][]string{{"create table stock (sku varchar(10) primary key, n int)", "insert into stock values ('A', 100)"}}
	for _, change := range changes {
		setup = append(setup, []string{change})
	}

	log := Log(t, server, func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open(cmp.Or(s.Driver, driver), s.DSN)
		require.NoError(s, err)
		s.Cleanup(func() { _ = db.Close() })
		require.NoError(s, sqlstore.Migrate(s.Context(), db, dialect))
		require.NoError(s, outbox.Migrate(s.Context(), db, outbox.WithName("stock")))
		if len(setup) > 0 {
			for _, statement := range setup[0] {
				_, err := db.ExecContext(s.Context(), statement)
				require.NoError(s, err)
			}
			setup = setup[1:]
		}
		var opts []sqlstore.Option
		if dialect == sqlstore.MySQL() {
			opts = append(opts, sqlstore.WithIsolation(sql.LevelSerializable))
		}
		store, err := sqlstore.New(s.Context(), db, dialect, opts...)
		require.NoError(s, err)
		box, err := outbox.New(s.Context(), db, outbox.WithName("stock"))
		require.NoError(s, err)
		return s.Handle(store, func(msg *message.Message) error {
			if err := calculateSerializably(msg.Context(), store.DB()); err != nil {
				return err
			}
			return box.Publish("stock", message.NewMessageWithContext(msg.Context(), "taken-"+msg.UUID, nil))
		})
	}, OrderPlaced("O-104"))

	require.NotContains(t, log, "fewer statements")
}

func calculateSerializably(ctx context.Context, db *sql.DB) error {
	tx, err := db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelSerializable})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	var n int
	if err := tx.QueryRowContext(ctx, "select n from stock where sku = 'A'").Scan(&n); err != nil {
		return err
	}
	if _, err := tx.ExecContext(ctx, fmt.Sprintf("update stock set n = %d where sku = 'A'", n-1)); err != nil {
		return err
	}
	return tx.Commit()
}
