// Package rollback tests WithStatementRollback with each way of reaching PostgreSQL.
package rollback

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/ormtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { leaktest.Main(m, ormtest.IgnoreGORM) }

// These are the subscriber IDs. All but the first have the option.
const (
	withoutOption  = "without-option"
	readCommitted  = "read-committed"
	repeatableRead = "repeatable-read"
)

// client runs SQL on a pool or on a store's DB.
type client struct {
	exec  func(ctx context.Context, text string) error
	query func(ctx context.Context, text string) (int, error)

	// inTx begins a transaction, and commits it unless work fails.
	inTx func(ctx context.Context, work func(exec func(text string) error) error) error

	// Only the handle that the functions above use is set.
	pgx postgres.Pool
	sql *sql.DB
	orm *gorm.DB
}

func pgxClient(db postgres.Pool) client {
	return client{
		pgx:  db,
		exec: func(ctx context.Context, text string) error { return dbtest.ErrorOf(db.Exec(ctx, text)) },
		query: func(ctx context.Context, text string) (n int, err error) {
			err = db.QueryRow(ctx, text).Scan(&n)
			return n, err
		},
		inTx: func(ctx context.Context, work func(func(string) error) error) error {
			return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
				return work(func(text string) error { return dbtest.ErrorOf(tx.Exec(ctx, text)) })
			})
		},
	}
}

func sqlClient(db *sql.DB) client {
	return client{
		sql:  db,
		exec: func(ctx context.Context, text string) error { return dbtest.ErrorOf(db.ExecContext(ctx, text)) },
		query: func(ctx context.Context, text string) (n int, err error) {
			err = db.QueryRowContext(ctx, text).Scan(&n)
			return n, err
		},
		inTx: func(ctx context.Context, work func(func(string) error) error) error {
			tx, err := db.BeginTx(ctx, nil)
			if err != nil {
				return err
			}
			defer func() { _ = tx.Rollback() }()

			if err := work(func(text string) error { return dbtest.ErrorOf(tx.ExecContext(ctx, text)) }); err != nil {
				return err
			}
			return tx.Commit()
		},
	}
}

func gormClient(tb testing.TB, db *sql.DB) client {
	tb.Helper()
	orm, err := gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: db}), &gorm.Config{Logger: logger.Discard})
	require.NoError(tb, err)

	return client{
		orm:  orm,
		exec: func(ctx context.Context, text string) error { return orm.WithContext(ctx).Exec(text).Error },
		query: func(ctx context.Context, text string) (n int, err error) {
			err = orm.WithContext(ctx).Raw(text).Scan(&n).Error
			return n, err
		},
		inTx: func(ctx context.Context, work func(func(string) error) error) error {
			return orm.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
				return work(func(text string) error { return tx.Exec(text).Error })
			})
		},
	}
}

// service is a store with one table of its own.
type service struct {
	store  idempotency.Store
	schema string
	table  string

	// db goes through the store's DB, and onPool goes around it.
	db     client
	onPool client

	pool *pgxpool.Pool
	wire pgtest.Wire
}

func eachClient(t *testing.T, test func(t *testing.T, s *service)) {
	t.Helper()
	for _, name := range []string{"pgx", "stdlib", "pq", "GORM"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, open(t, name))
		})
	}
}

func open(tb testing.TB, clientName string) *service {
	tb.Helper()
	s := &service{schema: pgtest.Schema(tb)}
	s.table = s.schema + ".item"
	s.pool = pgtest.Open(tb, s.wire.Config(tb, 3))

	if clientName == "pgx" {
		s.openPostgres(tb)
	} else {
		s.openSQLStore(tb, clientName)
	}

	require.NoError(tb, s.onPool.exec(tb.Context(), "create table "+s.table+` (
		id int primary key,
		name varchar(3) not null default 'new',
		stock int default 1 check (stock >= 0),
		parent int references `+s.table+")"))
	return s
}

func (s *service) openPostgres(tb testing.TB) {
	tb.Helper()
	store, err := postgres.Open(tb.Context(), s.pool, postgres.WithSchema(s.schema), postgres.WithLogger(watermill.NopLogger{}),
		postgres.WithStatementRollback(readCommitted, repeatableRead), postgres.WithIsolation(pgx.RepeatableRead, repeatableRead))
	require.NoError(tb, err)
	s.store, s.db, s.onPool = store, pgxClient(store.DB()), pgxClient(s.pool)
}

func (s *service) openSQLStore(tb testing.TB, clientName string) {
	tb.Helper()
	db := s.openDB(tb, clientName)
	store, err := sqlstore.Open(tb.Context(), db, sqlstore.PostgreSQL(), sqlstore.WithSchema(s.schema), sqlstore.WithLogger(watermill.NopLogger{}),
		sqlstore.WithStatementRollback(readCommitted, repeatableRead), sqlstore.WithIsolation(sql.LevelRepeatableRead, repeatableRead))
	require.NoError(tb, err)
	tb.Cleanup(func() { _ = store.DB().Close() })

	s.store, s.db, s.onPool = store, sqlClient(store.DB()), sqlClient(db)
	if clientName == "GORM" {
		s.db, s.onPool = gormClient(tb, store.DB()), gormClient(tb, db)
	}
}

func (s *service) openDB(tb testing.TB, clientName string) (db *sql.DB) {
	tb.Helper()
	if clientName == "pq" {
		var err error
		db, err = sql.Open("postgres", pgtest.URL(tb))
		require.NoError(tb, err)
	} else {
		db = stdlib.OpenDBFromPool(s.pool)
	}
	tb.Cleanup(func() { _ = db.Close() })
	return db
}

// consumer returns a function that delivers a new event to a handler that always returns nil.
func (s *service) consumer(tb testing.TB, subscriberID string, handler func(ctx context.Context), options ...idempotency.Option) func() error {
	tb.Helper()
	return s.failingConsumer(tb, subscriberID, func(ctx context.Context) error {
		handler(ctx)
		return nil
	}, options...)
}

// failingConsumer is like consumer, but its handler can return an error.
func (s *service) failingConsumer(tb testing.TB, subscriberID string, handler func(ctx context.Context) error, options ...idempotency.Option) func() error {
	tb.Helper()
	idem, err := idempotency.New(s.store, append([]idempotency.Option{
		idempotency.WithSubscriberID(subscriberID), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}),
	}, options...)...)
	require.NoError(tb, err)

	handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		return nil, handler(msg.Context())
	})
	return func() error { return dbtest.ErrorOf(handle(message.NewMessage(watermill.NewUUID(), nil))) }
}

func (s *service) deliver(t *testing.T, subscriberID string, handler func(ctx context.Context)) error {
	t.Helper()
	return s.consumer(t, subscriberID, handler)()
}

// deliverUntilNack returns the last attempt's error, which the middleware doesn't return for a held event.
func (s *service) deliverUntilNack(t *testing.T, handler func(ctx context.Context)) (err error) {
	t.Helper()
	observe := idempotency.WithObservers(func(_ context.Context, result idempotency.Result) { err = result.Err })
	require.NoError(t, s.consumer(t, readCommitted, handler, idempotency.WithMaxHold(time.Millisecond), observe)())
	return err
}

func (s *service) insert(values string) string {
	return "insert into " + s.table + " values (" + values + ")"
}

// takeRows empties the table and returns its rows as text.
func (s *service) takeRows(t *testing.T) (rows []string) {
	t.Helper()
	query := "with gone as (delete from " + s.table + " returning *) select array_agg(gone::text order by id) from gone"
	require.NoError(t, s.pool.QueryRow(t.Context(), query).Scan(&rows))
	return rows
}
