package dialect

import (
	"context"
	"database/sql"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
)

func TestMain(m *testing.M) {
	leaktest.Main(m)
}

const insertOneMessage = "insert into {table} (uuid, payload, transaction_id) values ('', '', pg_current_xact_id())"

// openInSchema creates an outbox whose pool has a single connection.
func openInSchema(t *testing.T, schema string) postgreSQL {
	t.Helper()
	db := stdlib.OpenDBFromPool(pgtest.Pool(t, 1))
	t.Cleanup(func() { require.NoError(t, db.Close()) })

	createTables(t, db, schema)
	return openTables(t, db, schema)
}

func createTables(t *testing.T, db *sql.DB, schema string) {
	t.Helper()
	// With this table, the stores of other tests do not list the outbox.
	require.NoError(t, execute(t.Context(), db, "create table "+schema+".idempotency_claim ()"))
	require.NoError(t, Migrate(t.Context(), db, configFor(t, schema)))
}

func openTables(t *testing.T, db *sql.DB, schema string) postgreSQL {
	t.Helper()
	d, err := Open(t.Context(), db, configFor(t, schema))
	require.NoError(t, err)
	require.NoError(t, dryRun(t.Context(), d))
	return d.(postgreSQL)
}

func configFor(t *testing.T, schema string) Config {
	t.Helper()
	set, err := migrations.NamedOutbox("")
	require.NoError(t, err)
	return Config{Schema: schema, HasDelays: true, MigrationSet: set, Logger: watermill.NopLogger{}}
}

// dryRun sends the statements of an outbox's startup.
func dryRun(ctx context.Context, d Dialect) error {
	locate := func(ctx context.Context, tx Querier) error { return errorOf(d.Locate(ctx, tx)) }
	store := func(ctx context.Context, tx Querier) error { return errorOf(d.Insert(ctx, tx, [][]byte{{}})) }
	return d.DryRun(ctx, locate, store)
}

func queryInTx[T any](ctx context.Context, d Dialect, query func(context.Context, Querier) (T, error)) (result T, err error) {
	err = d.Transact(ctx, func(conn *sql.Conn) error {
		result, err = query(ctx, conn)
		return err
	})
	return result, err
}

func peek(ctx context.Context, d Dialect) (bool, error) {
	conn, err := d.PeekConn(ctx)
	if err != nil {
		return false, err
	}
	defer func() { _ = conn.Close() }()

	return d.Peek(ctx, conn)
}

// stepper is an outbox table on PostgreSQL whose statements a test can rewrite. It shares a simulated
// clock with the database.
type stepper struct {
	pg postgreSQL

	// pool is the outbox's own pool. The statements of admin are never rewritten.
	pool  *rewritetest.Pool
	admin *sql.DB
}

func stepByStep(t *testing.T, test func(t *testing.T, s *stepper)) {
	t.Helper()
	pgtest.Simulate(t, func(t *testing.T) {
		loan := pgtest.Borrow(t, "dialect steps")
		conns := pgtest.Open(t, pgtest.ShareClock(pgtest.Config(t, 4), loan.Schema))
		s := &stepper{admin: stdlib.OpenDBFromPool(conns)}
		t.Cleanup(func() { require.NoError(t, s.admin.Close()) })
		s.pool = rewritetest.Open(t, stdlib.GetPoolConnector(conns))
		s.pool.SetMaxIdleConns(0)

		loan.Prepare(func() {
			pgtest.AddClock(t, loan.Schema)
			createTables(t, s.admin, loan.Schema)
		})

		s.pg = openTables(t, s.pool.DB, loan.Schema)
		test(t, s)
	})
}

func (s *stepper) exec(t *testing.T, statement string) {
	t.Helper()
	require.NoError(t, execute(t.Context(), s.admin, s.pg.expand(statement)))
}

// begin runs a statement in a transaction that it leaves open.
func (s *stepper) begin(t *testing.T, statement string) *sql.Tx {
	t.Helper()
	tx, err := s.admin.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, execute(t.Context(), tx, s.pg.expand(statement)))
	return tx
}

// first returns the first offset that a poll finds, or zero.
func (s *stepper) first(t *testing.T) int {
	t.Helper()
	first, err := queryInTx(t.Context(), s.pg, s.pg.FirstOffset)
	require.NoError(t, err)
	return int(first.Int64)
}

// elapse lets d pass, and then waits until all goroutines have done what is due.
func elapse(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func errorOf[T any](_ T, err error) error { return err }
