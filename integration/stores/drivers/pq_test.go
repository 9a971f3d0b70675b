package drivers

import (
	"context"
	"database/sql"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/lib/pq"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgstoretest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
	"github.com/watermill-idempotency/idempotency/storetest"
)

// TestContractOfPQ has a search path that does not lead to the tables.
func TestContractOfPQ(t *testing.T) {
	t.Parallel()
	dbtest.SkipRepeat(t)
	storetest.Run(t, func(t *testing.T) storetest.Backend {
		t.Helper()
		return sqltest.Open(t, dbtest.OpenDB(t, "postgres", pgtest.URL(t), 16), sqlstore.PostgreSQL(), pgtest.Schema(t)).ForStoretest()
	})
}

func TestSettings(t *testing.T) {
	t.Parallel()
	for name, isBinary := range map[string]string{"Text": "no", "Binary": "yes"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := sqltest.Open(t, dbtest.OpenDB(t, "postgres", dbtest.PostgreSQLAddress(t, "binary_parameters="+isBinary), 1), sqlstore.PostgreSQL(), pgtest.Schema(t))
			pgstoretest.TestSettings(t, pgstoretest.Store{Store: b.Store, Schema: b.Schema, Exec: func(ctx context.Context, tx any, sql string) error {
				return sqltest.Execute(sql)(ctx, tx)
			}})
		})
	}
}

// A program has only one version of a driver, so this test builds another program.
func TestOldPQ(t *testing.T) {
	t.Parallel()
	folder := t.TempDir()
	for name, more := range map[string]string{"go.mod": "\nreplace github.com/lib/pq => github.com/lib/pq v1.10.0\n", "go.sum": ""} {
		text, err := os.ReadFile(filepath.Join("../..", name))
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(folder, name), append(text, more...), 0o600))
	}
	test := exec.CommandContext(t.Context(), "go", "test", "-count=1", "-vet=off", "-mod=mod", "-modfile", filepath.Join(folder, "go.mod"), "./testdata/olddriver")
	test.Env = append(os.Environ(), "GOWORK=off", "IDEMPOTENCY_POSTGRES_URL="+pgtest.URL(t))

	out, err := test.CombinedOutput()

	require.NoError(t, err, "%s", out)
}

// dialer is a [pq.Dialer].
type dialer func(network, address string) (net.Conn, error)

func (d dialer) Dial(network, address string) (net.Conn, error) { return d(network, address) }

func (d dialer) DialTimeout(network, address string, _ time.Duration) (net.Conn, error) {
	return d(network, address)
}

func TestClaimEndsAlthoughTheCancelRequestIsLost(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	address := pgtest.URL(t)
	connector, err := pq.NewConnector(address)
	require.NoError(t, err)
	// A cancel request needs a new connection, and this dialer makes none after the cancellation.
	connector.Dialer(dialer(func(network, address string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, address)
	}))
	db := sql.OpenDB(connector)
	defer func() { require.NoError(t, db.Close()) }()
	other := sqltest.Open(t, dbtest.OpenDB(t, "postgres", address, 4), sqlstore.PostgreSQL(), pgtest.Schema(t))
	store, err := sqlstore.New(t.Context(), db, sqlstore.PostgreSQL(), sqlstore.WithSchema(other.Schema))
	require.NoError(t, err)
	holder := dbtest.Claim(t, other, dbtest.Event.EventID)
	defer func() { require.NoError(t, holder.Rollback(t.Context())) }()
	ended := claimAndWait(ctx, t, store, other)

	cancel()

	require.ErrorIs(t, await.Receive(t, ended), context.Canceled)
	require.Zero(t, db.Stats().InUse)
}

// claimAndWait returns when a claim of the store waits for one that holder has. The channel gets the claim's error.
func claimAndWait(ctx context.Context, t *testing.T, store idempotency.Store, holder sqltest.Backend) <-chan error {
	t.Helper()
	ended := make(chan error, 1)
	go func() {
		_, _, err := store.Claim(ctx, dbtest.Event)
		ended <- err
	}()
	await.True(t, func() (isWaiting bool) {
		const query = "select exists (select from pg_stat_activity where wait_event_type = 'Lock' and strpos(query, $1) > 0)"
		return holder.Pool.QueryRowContext(ctx, query, holder.Schema).Scan(&isWaiting) == nil && isWaiting
	})
	return ended
}
