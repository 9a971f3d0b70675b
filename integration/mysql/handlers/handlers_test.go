// Package handlers tests package idempotencytest with broken and correct handlers on MySQL or MariaDB.
package handlers

import (
	"context"
	"database/sql"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { handlertest.Main(m) }

func onMySQL(newHandler func(s *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open(s.Driver, s.DSN)
		require.NoError(s, err)
		s.Cleanup(func() { _ = db.Close() })
		require.NoError(s, sqlstore.Migrate(s.Context(), db, sqlstore.MySQL()))
		for _, statement := range []string{
			"create table if not exists label (id integer primary key auto_increment, order_id text not null, at timestamp(6) not null default current_timestamp(6))",
			"create table if not exists parcel (id integer primary key auto_increment, label_id integer not null references label (id), double_id integer as (2 * label_id))",
			"create table if not exists stock (sku varchar(10) primary key, n int not null)",
			"create table if not exists weight (sku varchar(10) primary key, gram int not null)",
			"create trigger if not exists weigh after insert on stock for each row insert into weight values (new.sku, 5) on duplicate key update gram = gram + 1",
			"insert ignore into stock values ('A', 100)",
		} {
			_, err = db.ExecContext(s.Context(), statement)
			require.NoError(s, err)
		}
		store, err := sqlstore.New(s.Context(), db, sqlstore.MySQL(), sqlstore.WithIsolation(sql.LevelReadCommitted))
		require.NoError(s, err)
		return s.Handle(store, idempotency.ConsumerHandler(newHandler(s, db)))
	}
}

const insertLabel = `insert into label (order_id) values (?)`

func TestMySQL(t *testing.T) {
	t.Parallel()
	var number atomic.Int64
	for _, h := range []struct {
		name       string
		finds      []string
		newHandler func(s *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler
	}{
		{"correct", nil, func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				label, err := tx.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
				if err != nil {
					return err
				}
				id, err := label.LastInsertId()
				if err != nil {
					return err
				}
				if _, err := tx.ExecContext(ctx, `insert into parcel (label_id) values (?)`, id); err != nil {
					return err
				}
				_, err = tx.ExecContext(ctx, handlertest.TakeStock)
				return err
			}
		}},
		{"ignores the error of a statement", []string{handlertest.TablesDiffer, "- stock: n=99 sku=A", handlertest.TakeStock, handlertest.IgnoredSimulated}, func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				_, _ = tx.ExecContext(ctx, handlertest.TakeStock)
				_, err := tx.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}},
		{"sends a mail before the commit", []string{`the recorded effects were ["mail" "mail"] instead of ["mail"]`}, func(s *idempotencytest.Service, _ *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				s.Effect("", "mail")
				_, err := tx.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}},
		{"writes through the pool", []string{"rolled back the event's transaction, but these changes weren't undone", "+ label: ", handlertest.Outside}, func(_ *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				if _, err := db.ExecContext(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
					return err
				}
				_, err := tx.ExecContext(ctx, handlertest.TakeStock)
				return err
			}
		}},
		{"relies on AfterCommit", []string{handlertest.TablesDiffer, "ran outside the handler, probably after the commit"}, func(_ *idempotencytest.Service, db *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, _ *sql.Tx, msg *message.Message) error {
				return idempotency.AfterCommit(ctx, func(ctx context.Context) error {
					_, err := db.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
					return err
				})
			}
		}},
		{"counts in memory", []string{"the database didn't generate those values", "use a database sequence"}, func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
				_, err := tx.ExecContext(ctx, insertLabel, number.Add(1))
				return err
			}
		}},
		{"calculates from what it has read", []string{"two concurrent events gave a different result", "n=99", takeStockInGo}, func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
				var n int
				if err := tx.QueryRowContext(ctx, `select n from stock where sku = 'A'`).Scan(&n); err != nil {
					return err
				}
				_, err := tx.ExecContext(ctx, takeStockInGo, n-1)
				return err
			}
		}},
	} {
		t.Run(h.name, func(t *testing.T) {
			t.Parallel()
			for _, options := range []string{"", "?multiStatements=true&parseTime=true"} {
				finding := handlertest.Find(t, servers.Address(t, servers.MySQL)+options, onMySQL(h.newHandler), handlertest.OrderPlaced("O-104"))

				handlertest.RequireParts(t, finding, h.finds...)
			}
		})
	}
}

const takeStockInGo = `update stock set n = ? where sku = 'A'`

// Otherwise, the test would disturb nothing.
func TestMySQLWithoutTheDriverOfTheService(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, servers.Address(t, servers.MySQL), func(s *idempotencytest.Service) *message.Router {
		db, err := sql.Open("mysql", s.DSN)
		require.NoError(s, err)
		require.ErrorContains(s, db.PingContext(s.Context()), "open_this_with_Driver_of_Service")
		require.NoError(s, db.Close())
		return onMySQL(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
			return func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
				_, err := tx.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		})(s)
	}, handlertest.OrderPlaced("O-104"))
}

// The claim of the first run is slow and is sent twice, so later runs have fewer statements.
func TestStatementsOfTheLibraryHideNoScenario(t *testing.T) {
	t.Parallel()
	handlertest.StatementsOfTheLibraryHideNoScenario(t, servers.Address(t, servers.MySQL), "mysql", sqlstore.MySQL(),
		"create trigger slow before insert on idempotency_claim for each row set @slept = coalesce(@slept, sleep(0.3))", "drop trigger slow")
}

func TestHabits(t *testing.T) {
	t.Parallel()
	handlertest.Habits(t, servers.Address(t, servers.MySQL), handlertest.OnSQL("", "", sqlstore.MySQL()))
}

func TestRows(t *testing.T) {
	t.Parallel()
	handlertest.Rows(t, dbtest.Drivers{dbtest.MySQL})
}
