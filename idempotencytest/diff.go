package idempotencytest

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
)

// ignoreList is a set of tables, columns ("table.column") and payload fields ("topic:orders.id").
// Its methods compare the outcomes of runs while leaving those out. The library's own tables are
// never compared.
type ignoreList map[string]bool

func (ignored ignoreList) sameTables(want, got snapshot) bool {
	return len(ignored.diffTables(want, got)) == 0
}

// diffTables returns a difference for each table whose rows don't match, regardless of their order.
func (ignored ignoreList) diffTables(want, got snapshot) []difference {
	var diffs []difference
	for _, name := range slices.Sorted(maps.Keys(got)) {
		if ignored[name] || isLibraryTable(name) || want[name].rows == got[name].rows {
			continue
		}

		diff := ignored.diffRows(name, want[name], got[name])
		if len(diff.missing) > 0 || len(diff.extra) > 0 {
			diffs = append(diffs, diff)
		}
	}
	return diffs
}

func (ignored ignoreList) diffRows(tableName string, want, got table) difference {
	// Rows needn't be unique, so count how many more times each one occurs in got than in want.
	surplus := make(map[string]int)
	for _, row := range ignored.formatRows(tableName, want) {
		surplus[row]--
	}
	for _, row := range ignored.formatRows(tableName, got) {
		surplus[row]++
	}

	diff := difference{name: tableName}
	for _, row := range slices.Sorted(maps.Keys(surplus)) {
		if n := surplus[row]; n > 0 {
			diff.extra = append(diff.extra, slices.Repeat([]string{row}, n)...)
		} else if n < 0 {
			diff.missing = append(diff.missing, slices.Repeat([]string{row}, -n)...)
		}
	}
	return diff
}

// formatRows returns each row in the form "n=100 sku=A", without the ignored columns.
func (ignored ignoreList) formatRows(tableName string, t table) []string {
	const allColumnsIgnored = "(a row)"

	var rows []string
	for row := range strings.Lines(t.rows) {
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
func (ignored ignoreList) coversColumn(tableName, column string) bool {
	return ignored[tableName] || ignored[tableName+"."+column]
}

// nullColumns returns "table.column" once for each NULL value that isn't ignored.
func (ignored ignoreList) nullColumns(tables snapshot) []string {
	var columns []string
	for name, t := range tables {
		for i, column := range t.columns {
			if ignored.coversColumn(name, column) || isLibraryTable(name) {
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

// learnColumns adds the columns that differ between two runs without failures, such as timestamps
// and generated IDs.
func (ignored ignoreList) learnColumns(a, b snapshot) {
	for name, column := range changedColumns(a, b) {
		ignored[name+"."+column] = true
	}
}

// changedColumns yields the table and name of each column whose values differ. It skips tables with
// different numbers of rows, since all their columns would qualify.
func changedColumns(a, b snapshot) iter.Seq2[string, string] {
	return func(yield func(tableName, column string) bool) {
		for _, name := range slices.Sorted(maps.Keys(a)) {
			if isLibraryTable(name) || a[name].rows == b[name].rows || a[name].rowCount() != b[name].rowCount() {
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

// difference lists the missing and extra rows of a table, or the expected and actual values of a
// payload field.
type difference struct {
	name    string
	missing []string
	extra   []string
}

func (d difference) String() string {
	var b strings.Builder
	d.writeRows(&b, "-", d.missing)
	d.writeRows(&b, "+", d.extra)
	return b.String()
}

func (d difference) writeRows(b *strings.Builder, sign string, rows []string) {
	for _, row := range rows[:min(maxPrintedRows, len(rows))] {
		fmt.Fprintf(b, "\n      %s %s: %s", sign, d.name, row)
	}
	if omitted := len(rows) - maxPrintedRows; omitted > 0 {
		fmt.Fprintf(b, "\n      %s %s: %d more rows", sign, d.name, omitted)
	}
}

// mentionsAnyTable reports whether a statement's text names one of the tables that differ.
func mentionsAnyTable(text string, diffs []difference) bool {
	return slices.ContainsFunc(diffs, func(diff difference) bool {
		return strings.Contains(text, withoutSchema(diff.name))
	})
}
