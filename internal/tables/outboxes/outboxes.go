// Package outboxes gives operators access to the tables of package outbox through a store. It
// discovers the tables in the database's catalog, because the CLI runs separately from the service
// that knows their names.
//
// Package outbox/internal/dialect has the SQL that stores and forwards messages. Both packages know
// the format of the lease on PostgreSQL, so a change to it has to be made in both.
package outboxes

import (
	"context"
	"database/sql"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ErrNoAccess means that the database role lacks a privilege on an outbox. It doesn't indicate an
// outage, since a store works without any access to outboxes.
var ErrNoAccess = errors.New("the role lacks a privilege")

// Tables provides access to the outboxes in a store's database. It is safe for concurrent use.
type Tables struct {
	Statements
	tables *tables.Tables
}

// New returns the outboxes that share a database with the given store tables.
func New(t *tables.Tables) *Tables {
	return &Tables{
		Statements: tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements),
		tables:     t,
	}
}

func (t *Tables) isVitess() bool {
	_, isVitess := t.tables.Dialect.(tables.Vitess)
	return isVitess
}

// read runs a query on an outbox and calls scan for each row.
func (t *Tables) read(ctx context.Context, box outbox, query string, args []any, scan func(row *sql.Rows) error) error {
	if box.isUnreadable {
		return ErrNoAccess
	}
	if t.beforeRead == "" {
		return t.tables.Read(ctx, box.render(query), args, tables.EachRow(scan))
	}

	// Nothing is written here, but the settings in beforeRead only apply inside a transaction.
	return t.tables.Write(ctx, func(conn tables.Conn) error {
		if _, err := conn.ExecContext(ctx, t.beforeRead); err != nil {
			return err
		}
		return conn.Read(ctx, box.render(query), args, tables.EachRow(scan))
	})
}
