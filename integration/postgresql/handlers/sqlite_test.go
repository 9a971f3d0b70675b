package handlers

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func onSQLite(newHandler func(s *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open(s.Driver, s.DSN+"?_pragma=journal_mode(WAL)&_pragma=busy_timeout(100)")
		require.NoError(s, err)
		s.Cleanup(func() { _ = db.Close() })
		require.NoError(s, sqlstore.Migrate(s.Context(), db, sqlstore.SQLite()))
		_, err = db.ExecContext(s.Context(), `create table if not exists label (id integer primary key autoincrement, order_id text not null, at text);
			create table if not exists stock (sku text primary key, n int not null); insert into stock values ('A', 100) on conflict do nothing`)
		require.NoError(s, err)
		store, err := sqlstore.New(s.Context(), db, sqlstore.SQLite())
		require.NoError(s, err)
		return s.Handle(store, idempotency.ConsumerHandler(newHandler(s, db)))
	}
}

func TestSQLite(t *testing.T) {
	t.Parallel()
	const findStock = `select sku from stock where n > 0`
	for _, h := range []struct {
		name  string
		finds []string
		start handlertest.Start
	}{
		{"correct", nil, onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				if _, err := tx.ExecContext(ctx, `insert into label (order_id, at) values (?, ?)`, handlertest.OrderID(msg), time.Now().Format(time.RFC3339)); err != nil {
					return err
				}
				_, err := tx.ExecContext(ctx, handlertest.TakeStock)
				return err
			}
		})},
		// The simulated error is a lock timeout, after which the store doesn't commit without the write.
		{"ignores the error of a write", nil, onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				_, _ = tx.ExecContext(ctx, handlertest.TakeStock)
				_, err := tx.ExecContext(ctx, `insert into label (order_id) values (?)`, handlertest.OrderID(msg))
				return err
			}
		})},
		{"ignores the error of a query", []string{handlertest.TablesDiffer, "- label: at=null id=1 order_id=A", findStock, handlertest.IgnoredSimulated}, onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
				var sku string
				_ = tx.QueryRowContext(ctx, findStock).Scan(&sku)
				_, err := tx.ExecContext(ctx, `insert into label (order_id) values (?)`, sku)
				return err
			}
		})},
		{"ignores the error of a prepared statement", []string{handlertest.TablesDiffer, handlertest.IgnoredSimulated}, onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
				find, err := tx.PrepareContext(ctx, findStock)
				if err != nil {
					return err
				}
				defer func() { _ = find.Close() }()
				var sku string
				_ = find.QueryRowContext(ctx).Scan(&sku)
				_, err = tx.ExecContext(ctx, `insert into label (order_id) values (?)`, sku)
				return err
			}
		})},
		{"sends a mail before the commit", []string{`the recorded effects were ["mail" "mail"] instead of ["mail"]`}, onSQLite(func(s *idempotencytest.Service, _ *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				s.Effect("", "mail")
				_, err := tx.ExecContext(ctx, `insert into label (order_id) values (?)`, handlertest.OrderID(msg))
				return err
			}
		})},
		{"writes through the pool", []string{handlertest.NotProcessed, "database is locked", handlertest.Outside}, onSQLite(func(_ *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, _ *sql.Tx, msg *message.Message) error {
				_, err := db.ExecContext(ctx, `insert into label (order_id) values (?)`, handlertest.OrderID(msg))
				return err
			}
		})},
		{"relies on AfterCommit", []string{handlertest.TablesDiffer, "ran outside the handler, probably after the commit"}, onSQLite(func(_ *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, _ *sql.Tx, msg *message.Message) error {
				return idempotency.AfterCommit(ctx, func(ctx context.Context) error {
					_, err := db.ExecContext(ctx, `insert into label (order_id) values (?)`, handlertest.OrderID(msg))
					return err
				})
			}
		})},
	} {
		t.Run(h.name, func(t *testing.T) {
			t.Parallel()

			finding := handlertest.Find(t, "sqlite", h.start, handlertest.OrderPlaced("O-104"))

			handlertest.RequireParts(t, finding, h.finds...)
		})
	}
}
