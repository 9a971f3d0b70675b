// Package drivers tests the ORMs and the differences between drivers, on PostgreSQL and SQLite:
// make test-all PARTS=drivers.
package drivers

import (
	"database/sql"
	"testing"

	"entgo.io/ent/dialect"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"
	_ "github.com/mattn/go-sqlite3"
	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun/dialect/pgdialect"
	"github.com/uptrace/bun/dialect/sqlitedialect"
	_ "github.com/uptrace/bun/driver/pgdriver"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	_ "modernc.org/sqlite"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
	"github.com/watermill-idempotency/idempotency/integration/internal/ormtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pooltest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

var drivers = dbtest.Drivers{dbtest.PGX, dbtest.PQ, dbtest.Bun, dbtest.Modernc, dbtest.Mattn}

func TestMain(m *testing.M) { leaktest.Main(m, ormtest.IgnoreGORM) }

func TestPool(t *testing.T) {
	t.Parallel()
	// pgdriver closes its connection after a statement in an aborted transaction, so programs that ignore errors differ.
	pooltest.Run(t, drivers.Only("pgx pq SQLite"))
}

func TestPoolOfPackagePostgres(t *testing.T) {
	t.Parallel()
	pooltest.ComparePGX(t)
}

func TestORMs(t *testing.T) {
	t.Parallel()
	ormtest.Run(t, ormtest.Engine{
		Name: dialect.Postgres, Insert: "insert into effect values ($1)", Bun: pgdialect.New(),
		GORM: func(db *sql.DB) gorm.Dialector { return postgres.New(postgres.Config{Conn: db}) },
	}, drivers.Only("PostgreSQL"))
	ormtest.Run(t, ormtest.Engine{
		Name: dialect.SQLite, Insert: "insert into effect values (?)", Bun: sqlitedialect.New(),
		GORM: func(db *sql.DB) gorm.Dialector { return sqlite.New(sqlite.Config{Conn: db}) },
	}, drivers.Only("SQLite"))
}

// The driver reports a bad connection, and database/sql then waits for the end of the transaction before it closes the connection.
func TestTransactionOutsideOfAHandlerLosesItsConnection(t *testing.T) {
	t.Parallel()
	drivers.Only("PostgreSQL").RunEach(t, dbtest.Scenarios{"Fails": func(t *testing.T, d dbtest.Driver) {
		s := d.Open(t)
		tx, err := s.DB().BeginTx(t.Context(), nil)
		require.NoError(t, err)
		ended := make(chan error, 1)

		go func() {
			_, _ = tx.ExecContext(t.Context(), "select pg_terminate_backend(pg_backend_pid())")
			_, _ = tx.ExecContext(t.Context(), dbtest.WriteLabel)
			ended <- dbtest.ErrorOf(tx.ExecContext(t.Context(), dbtest.WriteLabel))
		}()

		require.Error(t, await.Receive(t, ended))
		require.Error(t, tx.Commit())
		s.RequireIdle(t)
	}})
}

func TestRowsOfTheTestKit(t *testing.T) {
	t.Parallel()
	handlertest.Rows(t, dbtest.Drivers{dbtest.Modernc, dbtest.Mattn})
}
