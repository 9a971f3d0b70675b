package scratch

import (
	"cmp"
	"database/sql"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

// Snapshot holds a database's committed rows, by table name.
type Snapshot map[string]Table

// ClaimCount returns the number of claims in all schemas.
func (s Snapshot) ClaimCount() int {
	count := 0
	for name, t := range s {
		if withoutSchema(name) == "idempotency_claim" {
			count += t.rowCount()
		}
	}
	return count
}

// ParkedErrors returns the errors of the parked events. An event that's only waiting behind another
// has none.
func (s Snapshot) ParkedErrors() []string {
	var errs []string
	for name, t := range s {
		if withoutSchema(name) != "idempotency_parked" {
			continue
		}

		for _, value := range t.sortedValues(slices.Index(t.columns, "error")) {
			if value != "" && value != encodedNull {
				errs = append(errs, decodeValue(value))
			}
		}
	}
	return errs
}

// OutboxEnvelopes returns the stored form of each message in an outbox, including delayed ones. A
// table's messages are in the order they were stored.
func (s Snapshot) OutboxEnvelopes() []string {
	var envelopes []string
	for _, name := range slices.Sorted(maps.Keys(s)) {
		if !holdsOutboxMessages(name) {
			continue
		}

		// Each row starts with its number, so a shorter first value is a smaller one.
		rows := slices.SortedFunc(strings.Lines(s[name].Rows), func(a, b string) int {
			return cmp.Or(cmp.Compare(strings.Index(a, "\t"), strings.Index(b, "\t")), strings.Compare(a, b))
		})
		for _, row := range rows {
			envelopes = append(envelopes, decodeValue(splitRow(row)[envelopeColumn(s[name])]))
		}
	}
	return envelopes
}

func holdsOutboxMessages(tableName string) bool {
	outboxName := strings.TrimSuffix(tableName, "_delayed")
	return proxy.IsLibraryTable(tableName) && strings.HasSuffix(outboxName, "outbox")
}

// envelopeColumn returns the index of the column that holds an outbox's messages. It's named
// "payload" in a PostgreSQL outbox's main table and "envelope" elsewhere.
func envelopeColumn(outbox Table) int {
	return slices.IndexFunc(outbox.columns, func(name string) bool { return name == "payload" || name == "envelope" })
}

func withoutSchema(tableName string) string {
	return tableName[strings.LastIndex(tableName, ".")+1:]
}

// Table is the content of one table.
type Table struct {
	columns []string

	// Rows uses the text format of PostgreSQL's COPY on every database: one line per row, with tabs
	// between the values.
	Rows string
}

// SingleColumnTable returns a table with a row for each value.
func SingleColumnTable(column string, values []string) Table {
	var rows strings.Builder
	for _, value := range values {
		rows.WriteString(encodeRow([]any{value}))
	}
	return Table{columns: []string{column}, Rows: rows.String()}
}

func (t Table) rowCount() int {
	return strings.Count(t.Rows, "\n")
}

// sortedValues returns a column's encoded values, sorted as strings.
func (t Table) sortedValues(column int) []string {
	var values []string
	for row := range strings.Lines(t.Rows) {
		values = append(values, splitRow(row)[column])
	}
	slices.Sort(values)
	return values
}

// encodedNull is how COPY writes NULL.
const encodedNull = `\N`

var (
	valueEscaper   = strings.NewReplacer(`\`, `\\`, "\t", `\t`, "\n", `\n`)
	valueUnescaper = strings.NewReplacer(`\\`, `\`, `\t`, "\t", `\n`, "\n")
)

// encodeRow formats a row as COPY would.
func encodeRow(row []any) string {
	values := make([]string, len(row))
	for i, value := range row {
		values[i] = encodeValue(value)
	}
	return strings.Join(values, "\t") + "\n"
}

func encodeValue(value any) string {
	switch v := value.(type) {
	case nil:
		return encodedNull
	case []byte:
		return valueEscaper.Replace(string(v))
	case time.Time:
		return v.Format(time.RFC3339Nano)
	default:
		return valueEscaper.Replace(fmt.Sprint(v))
	}
}

func splitRow(row string) []string {
	return strings.Split(strings.TrimSuffix(row, "\n"), "\t")
}

// decodeValue returns the original bytes of an encoded value.
func decodeValue(value string) string {
	// This prefix marks a bytea, which PostgreSQL always writes as valid hexadecimal.
	if digits, isHex := strings.CutPrefix(value, `\\x`); isHex {
		decoded, _ := hex.DecodeString(digits)
		return string(decoded)
	}
	return valueUnescaper.Replace(value)
}

// rowSource is a pool or a transaction.
type rowSource interface {
	Query(query string, args ...any) (*sql.Rows, error)
}

// queryColumn returns the encoded values in the first column of a query's result.
func queryColumn(db rowSource, query string) ([]string, error) {
	var values []string
	err := forEachRow(db, query, func(_ []string, row []any) {
		values = append(values, encodeValue(row[0]))
	})
	return values, err
}

// queryTable returns the result of a query. If it has no rows, the table has no columns either.
func queryTable(db rowSource, query string) (Table, error) {
	var names []string
	var rows strings.Builder
	err := forEachRow(db, query, func(columns []string, row []any) {
		names = columns
		rows.WriteString(encodeRow(row))
	})
	return Table{columns: names, Rows: rows.String()}, err
}

// forEachRow runs a query whose column types aren't known in advance, and calls fn for each row.
func forEachRow(db rowSource, query string, fn func(columns []string, row []any)) error {
	rows, err := db.Query(query)
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()

	columns, err := rows.Columns()
	if err != nil {
		return err
	}

	for rows.Next() {
		row := make([]any, len(columns))
		dest := make([]any, len(columns))
		for i := range row {
			dest[i] = &row[i]
		}

		if err := rows.Scan(dest...); err != nil {
			return err
		}
		fn(columns, row)
	}
	return rows.Err()
}
