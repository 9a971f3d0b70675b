// Package costtest checks how many rows the statements of a store read.
package costtest

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// Meter is a store with one connection, whose work the database counts. A statement that waits for a lock fails.
type Meter struct {
	sqltest.Backend
	Dialect tables.Dialect
	// Others is for other sessions. It is nil if one transaction writes at a time.
	Others *sql.DB
	// Reads returns how many rows the connection has read so far.
	Reads func() int
	// Load executes a statement that prepares the tables.
	Load func(t *testing.T, statement string)
	// Sent has the statements so far.
	Sent []string
	// These texts are SQL. The first is the time i seconds ago, and the second renews the statistics of a table.
	Ago, Analyze string

	config tables.Config
	parts  stores.Parts
}

// Tables are the tables of the store.
var Tables = []string{"idempotency_claim", "idempotency_produced_message", "idempotency_call", "idempotency_failure", "idempotency_change"}

// Open opens the store on the connections that connect makes.
func (m *Meter) Open(t *testing.T, d sqlstore.Dialect, schema string, connect func(context.Context) (driver.Conn, error)) {
	t.Helper()
	db := sql.OpenDB(meterConnector{connect, m})
	db.SetMaxOpenConns(1)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	m.Backend = sqltest.Open(t, db, d, schema)
	m.Load, m.config = m.Exec, tables.Config{Schema: schema}
}

// start opens the tables, as each new instance does.
func (m *Meter) start(t *testing.T) {
	t.Helper()
	var err error
	m.parts, err = stores.Open(t.Context(), m.Dialect, func(do func(*sql.DB) error) error { return do(m.Pool) }, m.config, nil)
	require.NoError(t, err)
}

type meterConnector struct {
	connect func(context.Context) (driver.Conn, error)
	owner   *Meter
}

func (meterConnector) Driver() driver.Driver { return nil }

func (c meterConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.connect(ctx)
	return meterConn{conn, c.owner}, err
}

// meterConn notes the texts that it sends.
type meterConn struct {
	driver.Conn
	owner *Meter
}

func (c meterConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	return c.Conn.(driver.ConnBeginTx).BeginTx(ctx, options)
}

func (c meterConn) ExecContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Result, error) {
	c.owner.Sent = append(c.owner.Sent, text)
	return c.Conn.(driver.ExecerContext).ExecContext(ctx, text, args)
}

func (c meterConn) QueryContext(ctx context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	c.owner.Sent = append(c.owner.Sent, text)
	return c.Conn.(driver.QueryerContext).QueryContext(ctx, text, args)
}
