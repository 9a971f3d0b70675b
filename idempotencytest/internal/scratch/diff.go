package scratch

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

// IgnoreList is a set of tables, columns ("table.column") and payload fields ("topic:orders.id").
// Its methods compare the outcomes of runs while leaving those out. The library's own tables are
// never compared.
type IgnoreList map[string]bool

// SameTables reports whether [IgnoreList.DiffTables] finds no difference.
func (ignored IgnoreList) SameTables(want, got Snapshot) bool {
	return len(ignored.DiffTables(want, got)) == 0
}

// DiffTables returns a difference for each table whose rows don't match, regardless of their order.
func (ignored IgnoreList) DiffTables(want, got Snapshot) []Difference {
	var diffs []Difference
	for _, name := range slices.Sorted(maps.Keys(got)) {
		if ignored[name] || proxy.IsLibraryTable(name) || want[name].Rows == got[name].Rows {
			continue
		}

		diff := ignored.diffRows(name, want[name], got[name])
		if len(diff.Missing) > 0 || len(diff.Extra) > 0 {
			diffs = append(diffs, diff)
		}
	}
	return diffs
}

func (ignored IgnoreList) diffRows(tableName string, want, got Table) Difference {
	// Rows needn't be unique, so count how many more times each one occurs in got than in want.
	surplus := make(map[string]int)
	for _, row := range ignored.formatRows(tableName, want) {
		surplus[row]--
	}
	for _, row := range ignored.formatRows(tableName, got) {
		surplus[row]++
	}

	diff := Difference{Name: tableName}
	for _, row := range slices.Sorted(maps.Keys(surplus)) {
		if n := surplus[row]; n > 0 {
			diff.Extra = append(diff.Extra, slices.Repeat([]string{row}, n)...)
		} else if n < 0 {
			diff.Missing = append(diff.Missing, slices.Repeat([]string{row}, -n)...)
		}
	}
	return diff
}

// formatRows returns each row in the form "n=100 sku=A", without the ignored columns.
func (ignored IgnoreList) formatRows(tableName string, t Table) []string {
	const allColumnsIgnored = "(a row)"

	var rows []string
	for row := range strings.Lines(t.Rows) {
		var fields []string
		for i, value := range splitRow(row) {
			column := t.columns[i]
			if ignored.coversColumn(tableName, column) {
				continue
			}
			if value == encodedNull {
				value = "null"
			}
			fields = append(fields, column+"="+value)
		}

		slices.Sort(fields)
		rows = append(rows, cmp.Or(strings.Join(fields, " "), allColumnsIgnored))
	}
	return rows
}

// coversColumn reports whether the column is ignored, either by itself or with its whole table.
func (ignored IgnoreList) coversColumn(tableName, column string) bool {
	return ignored[tableName] || ignored[tableName+"."+column]
}

// NullColumns returns "table.column" once for each NULL value that isn't ignored.
func (ignored IgnoreList) NullColumns(tables Snapshot) []string {
	var columns []string
	for name, t := range tables {
		for i, column := range t.columns {
			if ignored.coversColumn(name, column) || proxy.IsLibraryTable(name) {
				continue
			}

			for _, value := range t.sortedValues(i) {
				if value == encodedNull {
					columns = append(columns, name+"."+column)
				}
			}
		}
	}
	return columns
}

// LearnColumns adds the columns that differ between two runs without failures, such as timestamps
// and generated IDs.
func (ignored IgnoreList) LearnColumns(a, b Snapshot) {
	for name, column := range changedColumns(a, b) {
		ignored[name+"."+column] = true
	}
}

// changedColumns yields the table and name of each column whose values differ. It skips tables with
// different numbers of rows, since all their columns would qualify.
func changedColumns(a, b Snapshot) iter.Seq2[string, string] {
	return func(yield func(tableName, column string) bool) {
		for _, name := range slices.Sorted(maps.Keys(a)) {
			if proxy.IsLibraryTable(name) || a[name].Rows == b[name].Rows || a[name].rowCount() != b[name].rowCount() {
				continue
			}

			for i, column := range a[name].columns {
				if slices.Equal(a[name].sortedValues(i), b[name].sortedValues(i)) {
					continue
				}
				if !yield(name, column) {
					return
				}
			}
		}
	}
}

// maxPrintedRows limits how many missing rows, and how many extra ones, a difference prints.
const maxPrintedRows = 5

// Difference lists the missing and extra rows of a table, or the expected and actual values of a
// payload field.
type Difference struct {
	Name    string
	Missing []string
	Extra   []string
}

func (d Difference) String() string {
	var b strings.Builder
	d.writeRows(&b, "-", d.Missing)
	d.writeRows(&b, "+", d.Extra)
	return b.String()
}

func (d Difference) writeRows(b *strings.Builder, sign string, rows []string) {
	for _, row := range rows[:min(maxPrintedRows, len(rows))] {
		fmt.Fprintf(b, "\n      %s %s: %s", sign, d.Name, row)
	}
	if omitted := len(rows) - maxPrintedRows; omitted > 0 {
		fmt.Fprintf(b, "\n      %s %s: %d more rows", sign, d.Name, omitted)
	}
}

// MentionsAnyTable reports whether a statement's text names one of the tables that differ.
func MentionsAnyTable(text string, diffs []Difference) bool {
	return slices.ContainsFunc(diffs, func(diff Difference) bool {
		return strings.Contains(text, withoutSchema(diff.Name))
	})
}
