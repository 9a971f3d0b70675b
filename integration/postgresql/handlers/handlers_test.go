// Package handlers tests package idempotencytest with broken and correct handlers on PostgreSQL and SQLite.
package handlers

import (
	"context"
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) { handlertest.Main(m) }

const schema = `
create table if not exists label (order_id text not null, kind text not null default 'initial');
create table if not exists once_label (order_id text primary key, created_at timestamptz not null default now());
create table if not exists shipment (id bigserial primary key, order_id text not null, ref text, number int, at timestamptz not null default now());
create table if not exists parcel (id bigserial primary key, shipment_id bigint not null references shipment, n int);
create table if not exists stock (sku text primary key, n int not null);
insert into stock values ('A', 100), ('B', 100) on conflict do nothing;`

const insertLabel = `insert into label (order_id) values ($1)`

type handler = func(ctx context.Context, tx pgx.Tx, msg *message.Message) error

// onPGX is a service with one handler on pgx.
func onPGX(newHandler func(s *idempotencytest.Service, pool *pgxpool.Pool) handler) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		pool, store := open(s)
		return s.Handle(store, idempotency.ConsumerHandler(newHandler(s, pool)))
	}
}

func plain(h handler) handlertest.Start {
	return onPGX(func(*idempotencytest.Service, *pgxpool.Pool) handler { return h })
}

func open(s *idempotencytest.Service) (*pgxpool.Pool, *postgres.Store) {
	pool := newPool(s)
	require.NoError(s, postgres.Migrate(s.Context(), pool))
	_, err := pool.Exec(s.Context(), schema)
	require.NoError(s, err)
	store, err := postgres.New(s.Context(), pool)
	require.NoError(s, err)
	return pool, store
}

func newPool(s *idempotencytest.Service) *pgxpool.Pool {
	pool, err := pgxpool.New(s.Context(), s.DSN)
	require.NoError(s, err)
	s.Cleanup(pool.Close)
	return pool
}

func openSQL(s *idempotencytest.Service) *sqlstore.Store {
	db, err := sql.Open("pgx", s.DSN)
	require.NoError(s, err)
	s.Cleanup(func() { require.NoError(s, db.Close()) })
	require.NoError(s, sqlstore.Migrate(s.Context(), db, sqlstore.PostgreSQL()))
	_, err = db.ExecContext(s.Context(), schema)
	require.NoError(s, err)
	store, err := sqlstore.New(s.Context(), db, sqlstore.PostgreSQL())
	require.NoError(s, err)
	return store
}

func server(t *testing.T) string {
	t.Helper()
	return pgtest.URL(t)
}
