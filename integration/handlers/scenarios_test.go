package handlers

import (
	"cmp"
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
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// executing is a service whose handler executes one statement.
func executing(table, statement string) start {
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
func losingUpdates(key idempotency.KeyFunc) start {
	return func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		return s.Handle(store, idempotency.ConsumerHandler(func(ctx context.Context, tx pgx.Tx, _ *message.Message) error {
			return calculate(ctx, tx)
		}), idempotency.WithKey(key))
	}
}

func TestRaceIsFound(t *testing.T) {
	t.Parallel()
	for name, service := range map[string]start{
		"column":      executing("invoice (idempotency_key int)", "insert into invoice (idempotency_key) select count(*) from invoice"),
		"table":       executing("idempotency_calls (n int)", "insert into idempotency_calls select count(*) from idempotency_calls"),
		"block":       executing("invoice (n int)", "do $$ begin insert into invoice select count(*) from invoice; end $$"),
		"metadata":    losingUpdates(idempotency.MetadataKey("ce_id")),
		"CloudEvents": losingUpdates(idempotency.CloudEventKey),
		"payload":     losingUpdates(func(msg *message.Message) (string, error) { return "placed-" + orderID(msg), nil }),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			event := orderPlaced("O-104")
			event.Metadata.Set("ce_id", "7")
			event.Metadata.Set("ce_source", "/shop")

			requireFinding(t, find(t, server(t), service, event), atOnce)
		})
	}
}

func TestTimeThatOnlyASecondEventWritesIsNotARace(t *testing.T) {
	t.Parallel()
	service := executing("invoice (n int unique, updated_at timestamptz)",
		"insert into invoice select 1 on conflict (n) do update set updated_at = now()")

	require.Empty(t, find(t, server(t), service, orderPlaced("O-104")))
}

func TestLaterEventsMeetEachScenario(t *testing.T) {
	t.Parallel()
	for want, second := range map[string]handler{
		atOnce: func(ctx context.Context, tx pgx.Tx, _ *message.Message) error { return calculate(ctx, tx) },
		"return the context's error": func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			select {
			case <-ctx.Done():
				return nil
			default:
				return createLabel(ctx, tx, msg)
			}
		},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			service := plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if orderID(msg) == "O-1" {
					return nil
				}
				return second(ctx, tx, msg)
			})

			requireFinding(t, find(t, server(t), service, orderPlaced("O-1"), orderPlaced("O-2")), want)
		})
	}
}

// logRecorder keeps the log of a test that should pass.
type logRecorder struct {
	testing.TB
	log string
}

func (r *logRecorder) Logf(format string, args ...any) { r.log += fmt.Sprintf(format+"\n", args...) }

func logOf(t *testing.T, server string, service start) string {
	t.Helper()
	r := &logRecorder{TB: t}
	idempotencytest.Run(r, server, service, orderPlaced("O-104"))
	return r.log
}

func TestUntriedScenarioIsLogged(t *testing.T) {
	t.Parallel()
	var isCached atomic.Bool
	var mu sync.Mutex
	for _, c := range []struct {
		name, server, want string
		service            start
	}{
		{"hashed ID", server(t), "cannot give a copy another event ID", losingUpdates(func(msg *message.Message) (string, error) {
			return fmt.Sprintf("%x", sha256.Sum256(msg.Payload)), nil
		})},
		{"one connection", server(t) + "&pool_max_conns=1", "the second handler did not start", losingUpdates(idempotency.UUIDKey)},
		{"unique key", server(t), "a second event with the same content fails", executing("invoice (n int unique)", "insert into invoice select 1")},
		{"stalled rival", server(t), "the second handler", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			mu.Lock()
			defer mu.Unlock()
			if err := createLabel(ctx, tx, msg); err != nil {
				return err
			}
			return createLabel(ctx, tx, msg)
		})},
		{"cache", server(t), `a failure at "select 1"`, plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if err := createLabel(ctx, tx, msg); err != nil || isCached.Swap(true) {
				return err
			}
			_, err := tx.Exec(ctx, "select 1")
			return err
		})},
		{"another driver", "sqlite", "open the database with s.Driver", func(s *idempotencytest.Service) *message.Router {
			s.Driver = "sqlite"
			return onSQLite(func(*idempotencytest.Service, *sql.DB) sqlHandler {
				return func(ctx context.Context, tx *sql.Tx, _ *message.Message) error {
					_, err := tx.ExecContext(ctx, takeStock)
					return err
				}
			})(s)
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			requireFinding(t, logOf(t, c.server, c.service), "not tried", c.want)
		})
	}
}

// The handler runs again as Serializable and writes to a named outbox. On MySQL, the claim of the first run is slow and is sent
// twice, so later runs have fewer statements.
func TestStatementsOfTheLibraryHideNoScenario(t *testing.T) {
	t.Parallel()
	for driver, c := range map[string]struct {
		server  string
		dialect sqlstore.Dialect
	}{
		"pgx":   {server(t), sqlstore.PostgreSQL()},
		"mysql": {servers.Address(t, servers.MySQL), sqlstore.MySQL()},
	} {
		t.Run(driver, func(t *testing.T) {
			t.Parallel()
			setup := [][]string{{"create table stock (sku varchar(10) primary key, n int)", "insert into stock values ('A', 100)"}}
			if driver == "mysql" {
				setup = append(setup,
					[]string{"create trigger slow before insert on idempotency_claim for each row set @slept = coalesce(@slept, sleep(0.3))"},
					[]string{"drop trigger slow"})
			}

			log := logOf(t, c.server, func(s *idempotencytest.Service) *message.Router {
				db, err := sql.Open(cmp.Or(s.Driver, driver), s.DSN)
				require.NoError(s, err)
				s.Cleanup(func() { _ = db.Close() })
				require.NoError(s, sqlstore.Migrate(s.Context(), db, c.dialect))
				require.NoError(s, outbox.Migrate(s.Context(), db, outbox.WithName("stock")))
				if len(setup) > 0 {
					for _, statement := range setup[0] {
						_, err := db.ExecContext(s.Context(), statement)
						require.NoError(s, err)
					}
					setup = setup[1:]
				}
				store, err := sqlstore.New(s.Context(), db, c.dialect)
				require.NoError(s, err)
				box, err := outbox.New(s.Context(), db, outbox.WithName("stock"))
				require.NoError(s, err)
				return s.Handle(store, func(msg *message.Message) error {
					if err := calculateSerializably(msg.Context(), store.DB()); err != nil {
						return err
					}
					return box.Publish("stock", message.NewMessageWithContext(msg.Context(), "taken-"+msg.UUID, nil))
				})
			})

			require.NotContains(t, log, "fewer statements")
		})
	}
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
