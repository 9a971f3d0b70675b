package shoptest

import (
	"context"
	"errors"
	"testing"

	wsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	wsql4 "github.com/ThreeDotsLabs/watermill-sql/v4/pkg/sql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// repository writes the effect of a handler.
type repository func(ctx context.Context, handler, eventID string) error

// repositories are written as in services without this library, on store.DB() instead of the pool.
var repositories = map[string]func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository){
	"pgx": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		store := NewPostgresStore(t, pool)
		return store, func(ctx context.Context, handler, eventID string) error {
			return pgx.BeginFunc(ctx, store.DB(), func(tx pgx.Tx) error { // a savepoint
				_, err := tx.Exec(ctx, "insert into effect values ($1, $2)", handler, eventID)
				return err
			})
		}
	},
	"sqlc": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		store := NewPostgresStore(t, pool)
		return store, newQueries(store.DB()).createEffect
	},
	"sqlx": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		store := NewSQLStore(t, pool)
		db := sqlx.NewDb(store.DB(), "pgx")
		return store, func(ctx context.Context, handler, eventID string) error {
			_, err := db.NamedExecContext(ctx, "insert into effect values (:handler, :event)", map[string]any{"handler": handler, "event": eventID})
			return err
		}
	},
	"GORM": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		store := NewSQLStore(t, pool)
		db, err := gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: store.DB()}))
		require.NoError(t, err)
		return store, func(ctx context.Context, handler, eventID string) error {
			return db.WithContext(ctx).Create(&effect{Handler: handler, EventID: eventID}).Error
		}
	},
	// As in Watermill's example "exactly-once-delivery-counter".
	"TxFromContext": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		return NewSQLStore(t, pool), func(ctx context.Context, handler, eventID string) error {
			tx, ok := wsql.TxFromContext(ctx)
			if !ok {
				return errors.New("the message comes from another broker")
			}
			_, err := tx.ExecContext(ctx, "insert into effect values ($1, $2)", handler, eventID)
			return err
		}
	},
	// Version 4 wraps the transaction.
	"TxFromContext4": func(t *testing.T, pool *pgxpool.Pool) (idempotency.Store, repository) {
		t.Helper()
		return NewPostgresStore(t, pool), func(ctx context.Context, handler, eventID string) error {
			tx, ok := wsql4.TxFromContext(ctx)
			if !ok {
				return errors.New("the message comes from another broker")
			}
			_, err := tx.ExecContext(ctx, "insert into effect values ($1, $2)", handler, eventID)
			return err
		}
	},
}

// NewPostgresStore returns the store for pgx.
func NewPostgresStore(t *testing.T, pool *pgxpool.Pool) *postgres.Store {
	t.Helper()
	store, err := postgres.New(t.Context(), pool)
	require.NoError(t, err)
	return store
}

// NewSQLStore returns the store for database/sql.
func NewSQLStore(t *testing.T, pool *pgxpool.Pool) *sqlstore.Store {
	t.Helper()
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { _ = db.Close() })
	store, err := sqlstore.New(t.Context(), db, sqlstore.PostgreSQL())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, store.DB().Close()) })
	return store
}

// effect is a model for GORM.
type effect struct{ Handler, EventID string }

func (effect) TableName() string { return "effect" }

// dbtx and queries are what sqlc generates.
type dbtx interface {
	Exec(context.Context, string, ...any) (pgconn.CommandTag, error)
	Query(context.Context, string, ...any) (pgx.Rows, error)
	QueryRow(context.Context, string, ...any) pgx.Row
}

type queries struct{ db dbtx }

func newQueries(db dbtx) *queries { return &queries{db: db} }

func (q *queries) createEffect(ctx context.Context, handler, eventID string) error {
	_, err := q.db.Exec(ctx, "insert into effect (handler, event_id) values ($1, $2)", handler, eventID)
	return err
}
