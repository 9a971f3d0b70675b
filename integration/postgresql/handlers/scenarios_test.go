package handlers

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// executing is a service whose handler executes one statement.
func executing(table, statement string) handlertest.Start {
	return onPGX(func(s *idempotencytest.Service, pool *pgxpool.Pool) handler {
		_, err := pool.Exec(s.Context(), "create table if not exists "+table)
		require.NoError(s, err)
		return func(ctx context.Context, tx pgx.Tx, _ *message.Message) error {
			_, err := tx.Exec(ctx, statement)
			return err
		}
	})
}

// losingUpdates is a service that reads and writes the stock without a lock.
func losingUpdates(key idempotency.KeyFunc) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		return s.Handle(store, idempotency.ConsumerHandler(func(ctx context.Context, tx pgx.Tx, _ *message.Message) error {
			return calculate(ctx, tx)
		}), idempotency.WithKey(key))
	}
}

func TestRaceIsFound(t *testing.T) {
	t.Parallel()
	for name, service := range map[string]handlertest.Start{
		"column":      executing("invoice (idempotency_key int)", "insert into invoice (idempotency_key) select count(*) from invoice"),
		"table":       executing("idempotency_calls (n int)", "insert into idempotency_calls select count(*) from idempotency_calls"),
		"block":       executing("invoice (n int)", "do $$ begin insert into invoice select count(*) from invoice; end $$"),
		"metadata":    losingUpdates(idempotency.MetadataKey("ce_id")),
		"CloudEvents": losingUpdates(idempotency.CloudEventKey),
		"payload":     losingUpdates(func(msg *message.Message) (string, error) { return "placed-" + handlertest.OrderID(msg), nil }),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			event := handlertest.OrderPlaced("O-104")
			event.Metadata.Set("ce_id", "7")
			event.Metadata.Set("ce_source", "/shop")

			handlertest.RequireParts(t, handlertest.Find(t, server(t), service, event), atOnce)
		})
	}
}

func TestTimeThatOnlyASecondEventWritesIsNotARace(t *testing.T) {
	t.Parallel()
	service := executing("invoice (n int unique, updated_at timestamptz)",
		"insert into invoice select 1 on conflict (n) do update set updated_at = now()")

	require.Empty(t, handlertest.Find(t, server(t), service, handlertest.OrderPlaced("O-104")))
}

func TestLaterEventsMeetEachScenario(t *testing.T) {
	t.Parallel()
	for want, second := range map[string]func(ctx context.Context, tx pgx.Tx, pool *pgxpool.Pool) error{
		atOnce: func(ctx context.Context, tx pgx.Tx, _ *pgxpool.Pool) error { return calculate(ctx, tx) },
		"return the context's error": func(ctx context.Context, tx pgx.Tx, pool *pgxpool.Pool) error {
			_, err := tx.Exec(ctx, handlertest.TakeStock)
			if ctx.Err() != nil {
				_, _ = pool.Exec(context.WithoutCancel(ctx), insertLabel, "interrupted")
			}
			return err
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			service := onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
				return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
					if handlertest.OrderID(msg) == "O-1" {
						return nil
					}
					return second(ctx, tx, pool)
				}
			})

			handlertest.RequireParts(t, handlertest.Find(t, server(t), service, handlertest.OrderPlaced("O-1"), handlertest.OrderPlaced("O-2")), want)
		})
	}
}

func TestUntriedScenarioIsLogged(t *testing.T) {
	t.Parallel()
	var isCached atomic.Bool
	var mu sync.Mutex
	for _, c := range []struct {
		name, server, want string
		service            handlertest.Start
	}{
		{"hashed ID", server(t), "couldn't give the copy a different event ID", losingUpdates(func(msg *message.Message) (string, error) {
			return fmt.Sprintf("%x", sha256.Sum256(msg.Payload)), nil
		})},
		{"one connection", server(t) + "&pool_max_conns=1", "the second event didn't start", losingUpdates(idempotency.UUIDKey)},
		{"unique key", server(t), "the copy (same content, new event ID) failed", executing("invoice (n int unique)", "insert into invoice select 1")},
		{"stalled rival", server(t), "the second event", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			mu.Lock()
			defer mu.Unlock()
			if err := createLabel(ctx, tx, msg); err != nil {
				return err
			}
			return createLabel(ctx, tx, msg)
		})},
		{"cache", server(t), `a simulated failure at the statement "select 1"`, plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if err := createLabel(ctx, tx, msg); err != nil || isCached.Swap(true) {
				return err
			}
			_, err := tx.Exec(ctx, "select 1")
			return err
		})},
		{"another driver", "sqlite", "open the database with Service.Driver", func(s *idempotencytest.Service) *message.Router {
			s.Driver = "sqlite"
			return onSQLite(func(*idempotencytest.Service, *sql.DB) handlertest.SQLHandler {
				return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
					_, err := tx.ExecContext(ctx, handlertest.TakeStock)
					return err
				}
			})(s)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			handlertest.RequireParts(t, handlertest.Log(t, c.server, c.service, handlertest.OrderPlaced("O-104")), "not tried", c.want)
		})
	}
}

func TestStatementsOfTheLibraryHideNoScenario(t *testing.T) {
	t.Parallel()
	handlertest.StatementsOfTheLibraryHideNoScenario(t, server(t), "pgx", sqlstore.PostgreSQL())
}
