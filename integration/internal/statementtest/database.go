package statementtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const day = 24 * time.Hour

var errRefused = errors.New("the statement was refused")

type interceptor = rewritetest.Interceptor

func passAll(_ context.Context, query string) (string, error) { return query, nil }

// failing fails every statement that contains text.
func failing(text string, err error) interceptor {
	return func(_ context.Context, query string) (string, error) {
		if strings.Contains(query, text) {
			return "", err
		}
		return query, nil
	}
}

// at runs fault before the statement with the given index.
func at(index int, fault func(ctx context.Context) error) interceptor {
	return func(ctx context.Context, query string) (string, error) {
		index--
		if index == -1 {
			return query, fault(ctx)
		}
		return query, nil
	}
}

func failingAt(index int, err error) interceptor {
	return at(index, func(context.Context) error { return err })
}

// indexOf returns the index of the first statement that contains text.
func indexOf(t *testing.T, statements []string, text string) int {
	index := slices.IndexFunc(statements, func(query string) bool { return strings.Contains(query, text) })
	require.GreaterOrEqual(t, index, 0, "no statement contains %q", text)
	return index
}

// database is a store with one connection, whose statements can be intercepted.
type database struct {
	stores.Parts

	kind           dbtest.Driver
	source, schema string
	store          *sqlstore.Store
	pool           *sql.DB

	// admin bypasses the interceptor.
	admin *sql.DB

	intercept interceptor
}

func open(t *testing.T, d dbtest.Driver) *database {
	db := &database{kind: d, intercept: passAll}
	db.source, db.schema = d.EmptySource(t)
	if d.Is("SQLite") {
		db.source += "&_pragma=synchronous(off)"
	}
	db.admin = dbtest.OpenDB(t, d.SQLName, db.source, 1)
	db.connect(t, db.source)

	require.NoError(t, sqlstore.Migrate(t.Context(), db.pool, d.Dialect))
	var err error
	db.store, err = sqltest.NewStore(t.Context(), db.pool, d.Dialect)
	require.NoError(t, err)
	db.Parts = partsOf(t, db.store)
	return db
}

func partsOf(t *testing.T, store *sqlstore.Store) stores.Parts {
	all, err := stores.Gather(t.Context(), store, "", func(_ context.Context, db stores.Database) ([]stores.Parts, error) {
		return []stores.Parts{db.Parts}, nil
	})
	require.NoError(t, err)
	return all[0]
}

func (db *database) connect(t *testing.T, source string) {
	// Scenarios replace the interceptor while the pool is open.
	current := func(ctx context.Context, query string) (string, error) { return db.intercept(ctx, query) }
	connector := rewritetest.ConnectorFor(db.admin.Driver(), source)

	pool := sql.OpenDB(rewritetest.Intercept(connector, current))
	pool.SetMaxOpenConns(1)
	t.Cleanup(func() { require.NoError(t, pool.Close()) })
	db.pool = pool
}

// during runs fn with an interceptor. It returns the statements that fn tried to send, and its error.
func (db *database) during(intercept interceptor, fn func() error) (sent []string, err error) {
	db.intercept = func(ctx context.Context, query string) (string, error) {
		sent = append(sent, query)
		return intercept(ctx, query)
	}
	defer func() { db.intercept = passAll }()

	err = fn()
	return sent, err
}

// statementsOf returns the statements that fn sends when nothing fails.
func (db *database) statementsOf(t *testing.T, fn func() error) []string {
	sent, err := db.during(passAll, fn)
	require.NoError(t, err)
	require.NotEmpty(t, sent)
	return sent
}

// serverError returns the driver's error for PostgreSQL's state or MySQL's number.
func (db *database) serverError(state string, number uint16) error {
	if db.kind.Is("MySQL") {
		return &mysql.MySQLError{Number: number}
	}
	return &pgconn.PgError{Code: state}
}

func (db *database) timeout() error { return db.serverError("57014", 1969) }

func (db *database) exec(t *testing.T, statements ...string) {
	dbtest.ExecuteAll(t, db.admin, statements...)
}

func (db *database) count(t *testing.T, table string) int64 {
	return int64(dbtest.SelectInt(t, db.admin, "select count(*) from "+table))
}

// now returns the database's time, which is real even in a simulation.
func (db *database) now(t *testing.T) time.Time {
	seconds := tables.Choose(db.Tables.Dialect, "extract(epoch from now())::bigint", "unix_timestamp()", "unixepoch()")
	return time.Unix(int64(dbtest.SelectInt(t, db.admin, "select "+seconds)), 0)
}

func (db *database) literal(moment time.Time) string {
	if db.kind.Is("MySQL") {
		return moment.UTC().Format("'2006-01-02 15:04:05'")
	}
	return moment.UTC().Format("'2006-01-02T15:04:05.000Z'")
}

// addClaims inserts count claims, one at first and then one after each interval.
func (db *database) addClaims(t *testing.T, subscriberID string, count int, first time.Time, interval time.Duration) {
	rows := make([]string, count)
	for i := range rows {
		claimedAt := db.literal(first.Add(time.Duration(i) * interval))
		rows[i] = fmt.Sprintf("('%s', '%d/%d', 'orders', %s)", subscriberID, first.Unix(), i, claimedAt)
	}
	db.exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values "+strings.Join(rows, ","))
}
