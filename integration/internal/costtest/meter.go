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
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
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

// Open opens the store on the connections that connector makes.
func (m *Meter) Open(t *testing.T, d sqlstore.Dialect, schema string, connector driver.Connector) {
	t.Helper()
	db := sql.OpenDB(rewritetest.Intercept(connector, m.note))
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

// note is a [rewritetest.Interceptor] that adds each statement to m.Sent.
func (m *Meter) note(_ context.Context, text string) (string, error) {
	m.Sent = append(m.Sent, text)
	return text, nil
}
