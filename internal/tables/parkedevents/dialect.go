package parkedevents

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// dialect holds what parking does differently on each database. Schemas are quoted and end with a dot.
type dialect interface {
	// macros maps each word that statements have in braces to its SQL, in which @ stands for the text after the word.
	//
	//   - now is the time in microseconds, and claimTime the time as claims have it.
	//   - by and byID name the index to use, and bounded is a limit that only overrides settings of the session.
	//   - bytes is a result for [tables.Bytes], and raw is a text as bytes. inBytes and inText search a column for an argument.
	//   - ignore, orNothing and orUpdate handle a duplicate key, and ofName returns columns of the name that was inserted.
	//   - inIndexOrder sorts by the next column of the index in a subquery. MySQL reads in that order anyway, but would sort all rows.
	//   - skipLocked locks the rows that nobody else has locked.
	//   - gate reports whether a line or an event ID is closed. pairs makes a table with two columns of a [tables.KeyList].
	macros() map[string]string
	// find returns an error that wraps [errors.ErrUnsupported] unless the tables exist and the role may read them.
	find(ctx context.Context, db *sql.DB, schema string) error
}

type (
	postgreSQL struct{}
	mySQL      struct{}
	sqlite     struct{}
)

var macro = regexp.MustCompile(`\{(\w+) ?([^{}]*)\}`)

// expand replaces the macros of a statement, and numbers its question marks.
func (p *Table) expand(text string) string {
	macros := p.dialect.macros()
	// This form of the gate takes its two arguments from the table that the macro pairs makes.
	macros["gateOfPair"] = strings.Replace(strings.Replace(macros["gate"], "?", "asked_line", 1), "?", "asked_event", 1)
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
	return tables.In(p.tables.Schema)(strings.Join(parts, ""))
}

func (postgreSQL) macros() map[string]string {
	return map[string]string{
		"now":          "(extract(epoch from statement_timestamp()) * 1000000)::bigint",
		"claimTime":    "now()",
		"by":           "",
		"byID":         "",
		"bytes":        "encode(@, 'base64')",
		"raw":          "convert_to(@, 'UTF8')",
		"inBytes":      "position(?::bytea in @) > 0",
		"inText":       "position(?::bytea in convert_to(@, 'UTF8')) > 0",
		"orUpdate":     "on conflict (name) do update set",
		"orNothing":    "on conflict do nothing",
		"ignore":       "",
		"ofName":       " returning @",
		"bounded":      "",
		"inIndexOrder": "order by @",
		"skipLocked":   "for update skip locked",
		"gate":         "{schema}idempotency_parked_gate(?, ?)",
		"pairs":        "(select k ->> 0 as asked_line, k ->> 1 as asked_event from json_array_elements(?::text::json) k) pairs",
	}
}

// find asks the catalogue, because each failed query would be a line in the server's log.
func (postgreSQL) find(ctx context.Context, db *sql.DB, schema string) error {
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

// byIndex is PostgreSQL with plans that do not depend on statistics, which an outage outdates within seconds.
type byIndex struct {
	tables.PostgreSQL
	durability durability
}

// Begin implements [tables.Dialect]. The timeout keeps a frozen instance from holding the turn of a name.
func (d byIndex) Begin(ctx context.Context, conn *sql.Conn) error {
	text := tables.BeginOwn + "; set local enable_seqscan = off; set local enable_bitmapscan = off; set local idle_in_transaction_session_timeout = '25s'" //nolint:gosec // Both parts are constants.
	if d.durability == repeatable {
		text += "; set local synchronous_commit = off"
	}
	_, err := conn.ExecContext(ctx, text)
	return err
}

// macros implements [dialect]. With sql_safe_updates, the server refuses some plans of a statement without a limit.
func (mySQL) macros() map[string]string {
	return map[string]string{
		"now":          "timestampdiff(microsecond, 19700101, utc_timestamp(6))",
		"claimTime":    "utc_timestamp(6)",
		"byID":         "force index (primary)",
		"by":           "force index (idempotency_parked_@)",
		"bytes":        "@",
		"raw":          "@",
		"inBytes":      "instr(@, ?) > 0",
		"inText":       "instr(@, ?) > 0",
		"orUpdate":     "on duplicate key update",
		"orNothing":    "",
		"ignore":       "ignore",
		"ofName":       ";\nselect @ from {schema}idempotency_parked_name where name = $1 limit 1",
		"bounded":      "limit 1000000000",
		"inIndexOrder": "",
		"skipLocked":   "for update skip locked",
		"gate": `coalesce((select 1 from {schema}idempotency_parked force index (idempotency_parked_line) where line = ? limit 1 @),
			(select 1 from {schema}idempotency_parked force index (idempotency_parked_event) where event_hash = ? and line is not null limit 1 @), 0)`,
		"pairs": "(select null as asked_line, null as asked_event union all ?) pairs where asked_event is not null",
	}
}

const touchParking = "select count(*) from {schema}idempotency_parked, {schema}idempotency_parked_name where id = 0 limit 1"

func (mySQL) find(ctx context.Context, db *sql.DB, schema string) error {
	err := db.QueryRowContext(ctx, tables.In(schema)(touchParking)).Scan(new(int))
	switch number, _ := drivers.MySQLCode(err); number {
	case sqlstate.NoTable:
		return errNoParking
	case sqlstate.Denied:
		return fmt.Errorf("%w: %w", errors.ErrUnsupported, parked.ErrDenied)
	}
	return err
}

func (sqlite) macros() map[string]string {
	return map[string]string{
		"now":          "cast(round((julianday('now') - 2440587.5) * 86400000) as integer) * 1000",
		"claimTime":    "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"byID":         "",
		"by":           "indexed by idempotency_parked_@",
		"bytes":        "cast(@ as blob)",
		"raw":          "cast(@ as blob)",
		"inBytes":      "instr(@, ?) > 0",
		"inText":       "instr(cast(@ as blob), ?) > 0",
		"orUpdate":     "on conflict (name) do update set",
		"orNothing":    "on conflict do nothing",
		"ignore":       "",
		"ofName":       " returning @",
		"bounded":      "",
		"inIndexOrder": "order by @",
		"skipLocked":   "",
		"gate": `exists (select 1 from main.idempotency_parked indexed by idempotency_parked_line where line = ?)
			or exists (select 1 from main.idempotency_parked indexed by idempotency_parked_event where event_hash = ? and line is not null)`,
		"pairs": "(select json_extract(value, '$[0]') as asked_line, json_extract(value, '$[1]') as asked_event from json_each(?))",
	}
}

func (sqlite) find(ctx context.Context, db *sql.DB, schema string) error {
	err := tables.UntilFree(ctx, func() error { return db.QueryRowContext(ctx, tables.In(schema)(touchParking)).Scan(new(int)) })
	// SQLite reports a missing table with its generic code.
	if drivers.SQLiteCode(err) == sqlstate.SQLiteError {
		return errNoParking
	}
	return err
}
