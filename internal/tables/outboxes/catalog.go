package outboxes

import (
	"context"
	"database/sql"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// outboxTableName matches the table names that package outbox creates. None of them need quoting.
var outboxTableName = regexp.MustCompile(`^idempotency_([a-z0-9_]{1,32}_)?outbox$`)

// outbox is an outbox table, or its table of delayed or set-aside messages, as described by the
// database's catalog.
type outbox struct {
	// schemaPrefix is the quoted schema, followed by a dot.
	schemaPrefix string

	table           string
	isInStoreSchema bool

	// These fields describe the role's privileges, and are only set on PostgreSQL. Moving the
	// forwarder's lease requires UPDATE on the metadata column.
	isUnreadable bool
	mayInsert    bool
	mayMoveLease bool

	// hasLocalTime is true if created_at is in the session's time zone rather than UTC, as it is in
	// watermill-sql's table. It's only set on PostgreSQL.
	hasLocalTime bool

	// payloadType is the type of the envelope's column, which users may have changed from bytea to
	// json, jsonb or text. It only matters on PostgreSQL.
	payloadType string

	// asideFrom is the outbox that a table of set-aside messages belongs to, and otherwise nil.
	asideFrom *outbox

	// delayed is the outbox's table of delayed messages, or nil if it has none.
	delayed *outbox
}

// FullName returns a name that identifies an outbox no matter which schema the store is in.
// qualifiedTable is the table's name, prefixed with its quoted schema.
func FullName(qualifiedTable string) string {
	dot := strings.LastIndexByte(qualifiedTable, '.')
	return tables.Unquote(qualifiedTable[:dot]) + qualifiedTable[dot:]
}

// name returns the name shown to operators, which includes the schema only if it isn't the store's.
func (o outbox) name() string {
	if o.isInStoreSchema {
		return o.table
	}
	return FullName(o.qualifiedTable())
}

func (o outbox) qualifiedTable() string {
	return o.schemaPrefix + o.table
}

// render fills in the placeholders for the outbox's table in one of the [Statements].
func (o outbox) render(statement string) string {
	zone := "'UTC'"
	if o.hasLocalTime {
		zone = "current_setting('TimeZone')"
	}

	// A repair moves messages between an outbox and its table of set-aside messages.
	source := o.aside()
	if o.asideFrom != nil {
		source = *o.asideFrom
	}

	return tables.Placeholders{
		"sourceTable":      source.qualifiedTable(),
		"table":            o.qualifiedTable(),
		"unqualifiedTable": o.table,
		"zone":             zone,
		"payloadType":      o.payloadType,
	}.Expand(statement)
}

// storesText reports whether the envelope's column has a type other than bytea on PostgreSQL.
func (o outbox) storesText() bool {
	return o.payloadType != "" && o.payloadType != "bytea"
}

// findByName looks up an outbox by a name from [Tables.ListReadable] or [FullName], or its table of
// set-aside messages. Going through the catalog ensures that user input never ends up in a SQL
// statement.
func (t *Tables) findByName(ctx context.Context, name string) (outbox, bool, error) {
	var boxes []outbox
	err := withLimit(ctx, func(ctx context.Context, _ *time.Timer) (err error) {
		boxes, err = t.discover(ctx)
		return err
	})
	if err != nil {
		return outbox{}, false, err
	}

	for _, box := range boxes {
		if IsAside(name) {
			box = box.aside()
		}
		if name == box.name() || name == FullName(box.qualifiedTable()) {
			return box, true, nil
		}
	}
	return outbox{}, false, nil
}

// discover returns the outboxes that may belong to the store, sorted by name. They're the ones in
// the store's schema, and in any schema that has no claims table of its own.
func (t *Tables) discover(ctx context.Context) ([]outbox, error) {
	readCatalog := tables.Choose(t.tables.Dialect, t.discoverOnPostgreSQL, t.discoverOnMySQL, t.discoverOnSQLite)
	boxes, err := readCatalog(ctx)
	if err != nil {
		return nil, tables.WrapError("find the outboxes", err)
	}

	linkDelayedTables(boxes)
	boxes = slices.DeleteFunc(boxes, func(box outbox) bool { return !outboxTableName.MatchString(box.table) })
	slices.SortFunc(boxes, func(a, b outbox) int { return strings.Compare(a.name(), b.name()) })
	return boxes, nil
}

// linkDelayedTables points each outbox to its table of delayed messages, if that was found too.
func linkDelayedTables(found []outbox) {
	byName := make(map[string]*outbox)
	for _, table := range found {
		byName[table.qualifiedTable()] = &table
	}

	for i, box := range found {
		found[i].delayed = byName[box.qualifiedTable()+migrations.DelayedSuffix]
	}
}

func (t *Tables) discoverOnPostgreSQL(ctx context.Context) ([]outbox, error) {
	var boxes []outbox
	err := t.tables.Read(ctx, t.findOutboxes, []any{t.tables.Schema}, tables.EachRow(func(row *sql.Rows) error {
		var box outbox
		err := row.Scan(
			&box.schemaPrefix,
			&box.table,
			&box.isUnreadable,
			&box.mayInsert,
			&box.mayMoveLease,
			&box.hasLocalTime,
			&box.payloadType,
		)
		if err != nil {
			return err
		}

		box.isInStoreSchema = box.schemaPrefix == t.tables.Schema
		boxes = append(boxes, box)
		return nil
	}))
	return boxes, err
}

// discoverOnMySQL only finds tables on which the user has at least one privilege, since MySQL hides
// the rest.
func (t *Tables) discoverOnMySQL(ctx context.Context) ([]outbox, error) {
	database := strings.TrimSuffix(t.tables.Schema, ".")
	if t.isVitess() {
		database = withoutTabletType(database)
	}
	own, err := t.discoverInStoreSchema(ctx, "show tables from "+database+" like 'idempotency%outbox%'")
	if err != nil {
		return nil, err
	}

	// On Vitess, an event's transaction can't write to another keyspace, so there's nowhere else to
	// look.
	if t.isVitess() {
		return own, nil
	}

	others, err := t.discoverInOtherDatabases(ctx)
	if err != nil {
		return nil, err
	}
	return append(own, others...), nil
}

func (t *Tables) discoverOnSQLite(ctx context.Context) ([]outbox, error) {
	return t.discoverInStoreSchema(ctx, t.findOutboxes)
}

// withoutTabletType turns a quoted keyspace such as `shop@primary` into `shop`, the only form that
// SHOW accepts.
func withoutTabletType(quotedKeyspace string) string {
	before, _, hasTabletType := strings.Cut(quotedKeyspace, "@")
	if !hasTabletType {
		return quotedKeyspace
	}
	return before + "`"
}

// discoverInStoreSchema runs a query that lists table names in the store's schema, and returns an
// outbox for each.
func (t *Tables) discoverInStoreSchema(ctx context.Context, query string) ([]outbox, error) {
	names, err := t.tables.ReadStrings(ctx, query)
	if err != nil {
		return nil, err
	}

	var boxes []outbox
	for _, table := range names {
		boxes = append(boxes, outbox{schemaPrefix: t.tables.Schema, table: table, isInStoreSchema: true})
	}
	return boxes, nil
}

// discoverInOtherDatabases returns the outboxes in MySQL databases that have no claims table.
func (t *Tables) discoverInOtherDatabases(ctx context.Context) ([]outbox, error) {
	var boxes []outbox
	hasClaims := make(map[string]bool)
	err := t.tables.Read(ctx, t.findOutboxes, nil, tables.EachRow(func(row *sql.Rows) error {
		var database, table string
		if err := row.Scan(&database, &table); err != nil {
			return err
		}

		schemaPrefix := tables.Quote("`", database) + "."
		if table == "idempotency_claim" {
			hasClaims[schemaPrefix] = true
		} else {
			boxes = append(boxes, outbox{schemaPrefix: schemaPrefix, table: table})
		}
		return nil
	}))
	if err != nil {
		return nil, err
	}

	return slices.DeleteFunc(boxes, func(box outbox) bool { return hasClaims[box.schemaPrefix] }), nil
}
