package idempotencytest

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

// database is where the service under test runs again and again.
type database interface {
	// open returns the address for one start of the service, whose statements are recorded. close cuts its connections.
	open(s *statements) (dsn, driver string, close func(), err error)
	// save remembers the present content.
	save() error
	// restore brings back the saved content. If advance is true, generated IDs go on from a number that is much higher.
	restore(advance bool) error
	// read returns what is committed.
	read() (content, error)
	// leftovers describes what the last handler has left in its session.
	leftovers() ([]string, error)
	// isWaiting reports whether a statement waits for a lock. isSlow is the only sign of that if the server hides its waits.
	isWaiting(isSlow bool) bool
	// hasOneWriter reports whether the claims of two events exclude each other.
	hasOneWriter() bool
	close() error
}

// content is what is committed, by table.
type content map[string]table

// table has a line for each row, with tabs between the values.
type table struct {
	columns []string
	rows    string
}

// listOf returns a table with one column.
func listOf(column string, values []string) table {
	t := table{columns: []string{column}}
	for _, value := range values {
		t.rows += line([]any{value})
	}
	return t
}

// claims counts the events that are processed.
func (c content) claims() (n int) {
	for name, t := range c {
		if withoutSchema(name) == "idempotency_claim" {
			n += strings.Count(t.rows, "\n")
		}
	}
	return n
}

// parked returns the errors of the parked events. An event that only waits behind another has none.
func (c content) parked() (errs []string) {
	for name, t := range c {
		if withoutSchema(name) != "idempotency_parked" {
			continue
		}
		for _, value := range t.values(slices.Index(t.columns, "error")) {
			if value != "" && value != null {
				errs = append(errs, unescape(value))
			}
		}
	}
	return errs
}

// null is the value of a column that is NULL.
const null = `\N`

// unescape returns the bytes of a value, which PostgreSQL writes in hexadecimal.
func unescape(value string) string {
	if digits, isHex := strings.CutPrefix(value, `\\x`); isHex {
		bytes, _ := hex.DecodeString(digits)
		return string(bytes)
	}
	return strings.NewReplacer(`\\`, `\`, `\t`, "\t", `\n`, "\n").Replace(value)
}

// names is a set of tables, and of columns as "table.column".
type names map[string]bool

// difference has the missing and the extra rows of a table.
type difference struct {
	table       string
	lacks, adds []string
}

// differ compares what is not ignored.
func (ignored names) differ(want, got content) (all []difference) {
	for _, name := range slices.Sorted(maps.Keys(got)) {
		if ignored[name] || libraryTable.MatchString(name) || want[name].rows == got[name].rows {
			continue
		}
		counts := make(map[string]int)
		for _, row := range ignored.describe(name, want[name]) {
			counts[row]--
		}
		for _, row := range ignored.describe(name, got[name]) {
			counts[row]++
		}
		d := difference{table: name}
		for _, row := range slices.Sorted(maps.Keys(counts)) {
			d.adds = append(d.adds, slices.Repeat([]string{row}, max(0, counts[row]))...)
			d.lacks = append(d.lacks, slices.Repeat([]string{row}, max(0, -counts[row]))...)
		}
		if len(d.adds)+len(d.lacks) > 0 {
			all = append(all, d)
		}
	}
	return all
}

// describe returns the rows as "n=100 sku=A".
func (ignored names) describe(name string, t table) (rows []string) {
	for line := range strings.Lines(t.rows) {
		var row []string
		for i, value := range strings.Split(strings.TrimSuffix(line, "\n"), "\t") {
			if column := t.columns[i]; !ignored[name+"."+column] {
				if value == null {
					value = "null"
				}
				row = append(row, column+"="+value)
			}
		}
		slices.Sort(row)
		rows = append(rows, cmp.Or(strings.Join(row, " "), "(a row)"))
	}
	return rows
}

// nulls returns "table.column" for each NULL that is not ignored.
func (ignored names) nulls(c content) (columns []string) {
	for name, t := range c {
		for i, column := range t.columns {
			if column = name + "." + column; ignored[name] || ignored[column] || libraryTable.MatchString(name) {
				continue
			}
			for _, value := range t.values(i) {
				if value == null {
					columns = append(columns, column)
				}
			}
		}
	}
	return columns
}

const maxRows = 5

func (d difference) String() string {
	var b strings.Builder
	for _, side := range []struct {
		sign string
		rows []string
	}{{"-", d.lacks}, {"+", d.adds}} {
		for _, row := range side.rows[:min(maxRows, len(side.rows))] {
			fmt.Fprintf(&b, "\n      %s %s: %s", side.sign, d.table, row)
		}
		if more := len(side.rows) - maxRows; more > 0 {
			fmt.Fprintf(&b, "\n      %s %s: %d more rows", side.sign, d.table, more)
		}
	}
	return b.String()
}

// learn ignores columns that differ between two undisturbed runs, such as times and generated IDs.
func (ignored names) learn(a, b content) {
	for name, column := range columnsThatDiffer(a, b) {
		ignored[name+"."+column] = true
	}
}

func columnsThatDiffer(a, b content) func(yield func(table, column string) bool) {
	return func(yield func(table, column string) bool) {
		for _, name := range slices.Sorted(maps.Keys(a)) {
			t := a[name]
			if libraryTable.MatchString(name) || t.rows == b[name].rows || strings.Count(t.rows, "\n") != strings.Count(b[name].rows, "\n") {
				continue
			}
			for i, column := range t.columns {
				if !slices.Equal(t.values(i), b[name].values(i)) && !yield(name, column) {
					return
				}
			}
		}
	}
}

// values returns a column, sorted.
func (t table) values(column int) (values []string) {
	for line := range strings.Lines(t.rows) {
		values = append(values, strings.Split(strings.TrimSuffix(line, "\n"), "\t")[column])
	}
	slices.Sort(values)
	return values
}

// counted finds a column that a variable of the process counts. Its numbers grow a little from run to run, although those of
// the database were far apart.
func (ignored names) counted(a, b content) (column string, from, to int64) {
	for name, column := range columnsThatDiffer(a, b) {
		if ignored[name] || ignored[name+"."+column] {
			continue
		}
		i := slices.Index(a[name].columns, column)
		before, after := a[name].values(i), b[name].values(i)
		from, err := strconv.ParseInt(before[len(before)-1], 10, 64)
		if err != nil || isNow(from) {
			continue
		}
		to, err := strconv.ParseInt(after[len(after)-1], 10, 64)
		if err == nil && to > from && to-from < 1000 {
			return name + "." + column, from, to
		}
	}
	return "", 0, 0
}

// isNow reports whether n is the present time in one of the usual units.
func isNow(n int64) bool {
	for _, t := range []time.Time{time.Unix(n, 0), time.UnixMilli(n), time.UnixMicro(n), time.Unix(0, n)} {
		if time.Since(t).Abs() < time.Hour {
			return true
		}
	}
	return false
}
