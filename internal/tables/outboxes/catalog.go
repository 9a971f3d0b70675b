package outboxes

import (
	"context"
	"database/sql"
	"errors"
	"regexp"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// tableName matches the tables of outbox.WithName, which need no quotes.
var tableName = regexp.MustCompile(`^idempotency_([a-z0-9_]{1,32}_)?outbox$`)

// outbox is what the catalogue says about a table.
type outbox struct {
	// schema is quoted and ends with a dot.
	schema, table string
	isInOwnSchema bool
	// Only PostgreSQL sets these fields. hasLocalTime says that created_at is in the time zone of the sessions, as in watermill-sql's table.
	isClosed, mayInsert, mayLease, hasLocalTime bool
}

// FullName returns the name that leads to an outbox whichever schema the store is in. quoted is the table with its quoted schema.
func FullName(quoted string) string {
	dot := strings.LastIndexByte(quoted, '.')
	return tables.Unquote(quoted[:dot]) + quoted[dot:]
}

func (o outbox) name() string {
	if o.isInOwnSchema {
		return o.table
	}
	return FullName(o.schema + o.table)
}

// text returns a statement on the table.
func (o outbox) text(statement string) string {
	zone := "'UTC'"
	if o.hasLocalTime {
		zone = "current_setting('TimeZone')"
	}
	return tables.Marks{"table": o.schema + o.table, "zone": zone}.Expand(statement)
}

// named takes a name of [Tables.List] or of [FullName], and returns nil for any other. So no text of a user reaches a statement.
func (t *Tables) named(ctx context.Context, name string) (*outbox, error) {
	found, err := t.find(ctx)
	for _, o := range found {
		if name == o.name() || name == FullName(o.schema+o.table) {
			return &o, nil
		}
	}
	return nil, err
}

func (t *Tables) find(ctx context.Context) ([]outbox, error) {
	found, err := tables.Choose(t.tables.Dialect, t.findOnPostgreSQL, t.findOnMySQL, t.findOnSQLite)(ctx)
	if err != nil {
		return nil, tables.Describe("find the outboxes", err)
	}
	found = slices.DeleteFunc(found, func(o outbox) bool { return !tableName.MatchString(o.table) })
	slices.SortFunc(found, func(a, b outbox) int { return strings.Compare(a.name(), b.name()) })
	return found, nil
}

func (t *Tables) findOnPostgreSQL(ctx context.Context) (found []outbox, err error) {
	err = t.tables.Read(ctx, t.findOutboxes, []any{t.tables.Schema}, tables.EachRow(func(row *sql.Rows) error {
		var o outbox
		err := row.Scan(&o.schema, &o.table, &o.isClosed, &o.mayInsert, &o.mayLease, &o.hasLocalTime)
		o.isInOwnSchema = o.schema == t.tables.Schema
		found = append(found, o)
		return err
	}))
	return found, err
}

// findOnMySQL sees only tables on which the user has some privilege.
func (t *Tables) findOnMySQL(ctx context.Context) (found []outbox, err error) {
	database := strings.TrimSuffix(t.tables.Schema, ".")
	_, isVitess := t.tables.Dialect.(tables.Vitess)
	// SHOW takes a keyspace only without its type of tablet, as in shop@primary.
	if keyspace, _, hasType := strings.Cut(database, "@"); isVitess && hasType {
		database = keyspace + "`"
	}
	own, err := t.tables.ReadTexts(ctx, "show tables from "+database+" like 'idempotency%outbox'")
	for _, table := range own {
		found = append(found, outbox{schema: t.tables.Schema, table: table, isInOwnSchema: true})
	}
	// Behind vtgate, the transaction of an event cannot write to another keyspace.
	if isVitess || err != nil {
		return found, err
	}
	hasClaims := make(map[string]bool)
	err = t.tables.Read(ctx, t.findOutboxes, nil, tables.EachRow(func(row *sql.Rows) error {
		var o outbox
		err := row.Scan(&o.schema, &o.table)
		o.schema = tables.Quote("`", o.schema) + "."
		hasClaims[o.schema] = hasClaims[o.schema] || o.table == "idempotency_claim"
		found = append(found, o)
		return err
	}))
	return slices.DeleteFunc(found, func(o outbox) bool { return !o.isInOwnSchema && hasClaims[o.schema] }), err
}

func (t *Tables) findOnSQLite(ctx context.Context) (found []outbox, err error) {
	names, err := t.tables.ReadTexts(ctx, t.findOutboxes)
	for _, table := range names {
		found = append(found, outbox{schema: t.tables.Schema, table: table, isInOwnSchema: true})
	}
	return found, err
}

// isMissing reports whether a table was dropped after it was found, or lacks the columns of an outbox.
func isMissing(err error) bool {
	const undefinedSchema, noColumn = "3F000", 1054
	// SQLite has only its generic code for both.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return true
	}
	number, _ := drivers.MySQLCode(err)
	state := drivers.PostgreSQLState(err)
	return state == sqlstate.UndefinedTable || state == undefinedSchema || number == sqlstate.NoTable || number == sqlstate.NoDatabase || number == noColumn
}

func isDenied(err error) bool {
	const columnDenied = 1143
	number, _ := drivers.MySQLCode(err)
	return errors.Is(err, ErrClosed) || drivers.PostgreSQLState(err) == sqlstate.InsufficientPrivilege || number == sqlstate.Denied || number == columnDenied
}
