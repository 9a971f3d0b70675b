package tables

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/parked"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

// parkingDialect is the part of a [Dialect] that [Parking] needs. Schemas are quoted and end with a dot.
type parkingDialect interface {
	// macros maps each word that statements have in braces to its SQL, in which @ stands for the text after the word.
	//
	//   - now is the time in microseconds, and claimTime the time as claims have it.
	//   - by and byID name the index to use, and bounded is a limit that only overrides settings of the session.
	//   - bytes is a result for [encoded], and raw is a text as bytes. inBytes and inText search a column for an argument.
	//   - ignore, orNothing and orUpdate handle a duplicate key, and ofName returns columns of the name that was inserted.
	//   - gate reports whether a line or an event ID is closed.
	macros() map[string]string
	// findParking returns an error that wraps [errors.ErrUnsupported] unless the tables exist and the role may read them.
	findParking(ctx context.Context, db *sql.DB, schema string) error
	migrateParking(ctx context.Context, db *sql.DB, schema string) error
}

var macro = regexp.MustCompile(`\{(\w+) ?([^{}]*)\}`)

// expand replaces the macros of a statement, and numbers its question marks.
func expand(d Dialect, schema, text string) string {
	macros := d.macros()
	text = macro.ReplaceAllStringFunc(text, func(call string) string {
		parts := macro.FindStringSubmatch(call)
		if body, ok := macros[parts[1]]; ok {
			return strings.ReplaceAll(body, "@", parts[2])
		}
		return call
	})
	parts := strings.Split(text, "?")
	for i := 1; i < len(parts); i++ {
		parts[i] = "$" + strconv.Itoa(i) + parts[i]
	}
	return in(schema)(strings.Join(parts, ""))
}

func (PostgreSQL) macros() map[string]string {
	return map[string]string{
		"now":       "(extract(epoch from statement_timestamp()) * 1000000)::bigint",
		"claimTime": "now()",
		"by":        "",
		"byID":      "",
		"bytes":     "encode(@, 'base64')",
		"raw":       "convert_to(@, 'UTF8')",
		"inBytes":   "position(?::bytea in @) > 0",
		"inText":    "position(?::bytea in convert_to(@, 'UTF8')) > 0",
		"orUpdate":  "on conflict (name) do update set",
		"orNothing": "on conflict do nothing",
		"ignore":    "",
		"ofName":    " returning @",
		"bounded":   "",
		"gate":      "{schema}idempotency_parked_gate(?, ?)",
	}
}

// findParking asks the catalogue, because each failed query would be a line in the server's log.
func (PostgreSQL) findParking(ctx context.Context, db *sql.DB, schema string) error {
	var mayRead sql.NullBool
	err := db.QueryRowContext(ctx, "select has_table_privilege(to_regclass($1), 'select') and has_table_privilege(to_regclass($2), 'select')",
		schema+"idempotency_parked", schema+"idempotency_parked_name").Scan(&mayRead)
	switch {
	case err != nil, mayRead.Bool:
		return err
	case mayRead.Valid:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrClosed)
	}
	return errNoParking
}

func (PostgreSQL) migrateParking(ctx context.Context, db *sql.DB, schema string) error {
	var name string
	if err := db.QueryRowContext(ctx, "select (parse_ident($1))[1]", withoutDot(schema)).Scan(&name); err != nil {
		return err
	}
	return MigrateTable(ctx, db, name, "idempotency_parked", 0, func(schema string) []string { return Steps("parking/postgresql", schema) })
}

// byIndex is PostgreSQL with plans that do not depend on statistics, which an outage outdates within seconds.
type byIndex struct {
	PostgreSQL
	durability durability
}

// Begin implements [Dialect]. The timeout keeps a frozen instance from holding the turn of a name.
func (d byIndex) Begin(ctx context.Context, conn *sql.Conn) error {
	text := beginOwn + "; set local enable_seqscan = off; set local enable_bitmapscan = off; set local idle_in_transaction_session_timeout = '25s'"
	if d.durability == repeatable {
		text += "; set local synchronous_commit = off"
	}
	_, err := conn.ExecContext(ctx, text)
	return err
}

// macros implements [parkingDialect]. With sql_safe_updates, the server refuses some plans of a statement without a limit.
func (MySQL) macros() map[string]string {
	return map[string]string{
		"now":       "timestampdiff(microsecond, 19700101, utc_timestamp(6))",
		"claimTime": "utc_timestamp(6)",
		"byID":      "force index (primary)",
		"by":        "force index (idempotency_parked_@)",
		"bytes":     "@",
		"raw":       "@",
		"inBytes":   "instr(@, ?) > 0",
		"inText":    "instr(@, ?) > 0",
		"orUpdate":  "on duplicate key update",
		"orNothing": "",
		"ignore":    "ignore",
		"ofName":    ";\nselect @ from {schema}idempotency_parked_name where name = $1 limit 1",
		"bounded":   "limit 1000000000",
		"gate": `coalesce((select 1 from {schema}idempotency_parked force index (idempotency_parked_line) where line = ? limit 1 @),
			(select 1 from {schema}idempotency_parked force index (idempotency_parked_event) where event_hash = ? and line is not null limit 1 @), 0)`,
	}
}

const touchParking = "select count(*) from {schema}idempotency_parked, {schema}idempotency_parked_name where id = 0 limit 1"

func (MySQL) findParking(ctx context.Context, db *sql.DB, schema string) error {
	err := db.QueryRowContext(ctx, in(schema)(touchParking)).Scan(new(int))
	switch number, _ := drivers.MySQLCode(err); number {
	case sqlstate.NoTable:
		return errNoParking
	case sqlstate.Denied:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrDenied)
	}
	return err
}

func (MySQL) migrateParking(ctx context.Context, db *sql.DB, schema string) error {
	return MigrateMySQL(ctx, db, schema, Steps("parking/mysql", schema))
}

func (SQLite) macros() map[string]string {
	return map[string]string{
		"now":       "cast(round((julianday('now') - 2440587.5) * 86400000) as integer) * 1000",
		"claimTime": "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"byID":      "",
		"by":        "indexed by idempotency_parked_@",
		"bytes":     "cast(@ as blob)",
		"raw":       "cast(@ as blob)",
		"inBytes":   "instr(@, ?) > 0",
		"inText":    "instr(cast(@ as blob), ?) > 0",
		"orUpdate":  "on conflict (name) do update set",
		"orNothing": "on conflict do nothing",
		"ignore":    "",
		"ofName":    " returning @",
		"bounded":   "",
		"gate": `exists (select 1 from main.idempotency_parked indexed by idempotency_parked_line where line = ?)
			or exists (select 1 from main.idempotency_parked indexed by idempotency_parked_event where event_hash = ? and line is not null)`,
	}
}

func (SQLite) findParking(ctx context.Context, db *sql.DB, schema string) error {
	err := untilFree(ctx, func() error { return db.QueryRowContext(ctx, in(schema)(touchParking)).Scan(new(int)) })
	// SQLite reports a missing table with its generic code.
	if drivers.SQLiteCode(err) == codeError {
		return errNoParking
	}
	return err
}

func (d SQLite) migrateParking(ctx context.Context, db *sql.DB, schema string) error {
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	// COMMIT waits for readers.
	return untilFree(ctx, func() error {
		return InTx(ctx, d, conn, func() error {
			_, err := conn.ExecContext(ctx, strings.Join(Steps("parking/sqlite", schema), ""))
			return err
		})
	})
}
