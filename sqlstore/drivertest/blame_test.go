package drivertest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// sockets are the connections of a pool.
type sockets struct{ open sync.Map }

func (s *sockets) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err == nil {
		s.open.Store(conn, true)
	}
	return conn, err
}

func (s *sockets) cut() {
	for conn := range s.open.Range {
		_ = conn.(net.Conn).Close()
	}
}

// The servers are real, and the clock of the middleware is simulated.
func TestLostConnections(t *testing.T) {
	t.Parallel()
	for name, open := range map[string]func(t *testing.T, s *sockets) (store idempotency.Store, disconnect func(ctx context.Context) error){
		"MySQL": func(t *testing.T, s *sockets) (idempotency.Store, func(context.Context) error) {
			config := mySQL(t, "")
			config.DialFunc, config.Logger = s.dial, &mysql.NopLogger{}
			connector, err := mysql.NewConnector(config)
			require.NoError(t, err)
			db := sql.OpenDB(connector)
			t.Cleanup(func() { _ = db.Close() })
			b := sqltest.Open(t, db, sqlstore.MySQL(), config.DBName)
			t.Cleanup(func() { _ = b.DB().Close() })
			return b.Store, func(ctx context.Context) error {
				_, err := b.DB().ExecContext(ctx, "kill connection_id()")
				return err
			}
		},
		"pgx": func(t *testing.T, s *sockets) (idempotency.Store, func(context.Context) error) {
			config, schema := pgtest.Config(t, 3), postgres.WithSchema(pgtest.Schema(t))
			config.ConnConfig.DialFunc = s.dial
			pool := pgtest.Open(t, config)
			require.NoError(t, postgres.Migrate(t.Context(), pool, schema))
			store, err := postgres.New(t.Context(), pool, schema)
			require.NoError(t, err)
			return store, func(ctx context.Context) error {
				_, err := store.DB().Exec(ctx, "select pg_terminate_backend(pg_backend_pid())")
				return err
			}
		},
	} {
		for _, trouble := range []string{"InAStatement", "BeforeCommit", "OfAll"} {
			t.Run(name+"/"+trouble, func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					all, end := &sockets{}, time.Now().Add(3*time.Minute)
					store, disconnect := open(t, all)
					idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping"), idempotency.WithRetries(1), idempotency.WithLogger(watermill.NopLogger{}))
					require.NoError(t, err)
					msg := message.NewMessage("1", nil)

					_, err = idem.Middleware(func(msg *message.Message) (_ []*message.Message, err error) {
						switch {
						case time.Now().After(end):
						case trouble == "OfAll":
							all.cut()
						case trouble == "BeforeCommit":
							_ = disconnect(msg.Context())
						default:
							err = disconnect(msg.Context())
						}
						return nil, err
					})(msg)

					require.True(t, msg.Ack(), "it went back to the broker")
					if trouble == "OfAll" {
						require.NoError(t, err)
					} else {
						require.ErrorContains(t, err, "loses its connection each time")
					}
				})
			})
		}
	}
}

func TestMySQLDeadlockIsReported(t *testing.T) {
	t.Parallel()
	b := openMySQL(t, "")
	t.Cleanup(func() { _ = b.DB().Close() })
	b.Exec(t, "create table stock (id int primary key) select 0 as id union select 1")
	var met, reported atomic.Int64
	idem, err := idempotency.New(b.Store, idempotency.WithSubscriberID("shipping"), idempotency.WithObserver(func(_ context.Context, r idempotency.Result) {
		if r.IsDeadlock {
			reported.Add(1)
		}
	}))
	require.NoError(t, err)
	var locked sync.WaitGroup
	locked.Add(2)
	done := make(chan error)

	for first := range 2 {
		meet := sync.OnceFunc(func() { locked.Done(); locked.Wait() })
		go func() {
			_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				for _, id := range []int{first, 1 - first} {
					_, err := b.DB().ExecContext(msg.Context(), "delete from stock where id = ?", id)
					if meet(); err != nil {
						met.Add(1)
						return nil, errors.New("an error that hides the cause")
					}
				}
				return nil, nil
			})(message.NewMessage(fmt.Sprint(first), nil))
			done <- err
		}()
	}

	require.NoError(t, errors.Join(<-done, <-done))
	require.Positive(t, met.Load())
	require.Equal(t, met.Load(), reported.Load())
}

// A program has only one version of a driver, so this test builds another program. watermill-sql requires this version.
func TestOldMySQLDriver(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	for name, more := range map[string]string{"go.mod": "\nreplace github.com/go-sql-driver/mysql => github.com/go-sql-driver/mysql v1.4.1\n", "go.sum": ""} {
		text, err := os.ReadFile(name)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(folder, name), append(text, more...), 0o600))
	}
	test := exec.CommandContext(t.Context(), "go", "test", "-count=1", "-vet=off", "-mod=mod", "-modfile", filepath.Join(folder, "go.mod"), "./testdata/olddriver")
	test.Env = append(os.Environ(), "GOWORK=off", "IDEMPOTENCY_MYSQL_URL="+mySQL(t, "").FormatDSN())

	out, err := test.CombinedOutput()

	require.NoError(t, err, "%s", out)
}
