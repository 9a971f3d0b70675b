package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// emptyCell fills a table cell that has no value.
	emptyCell = "-"

	// columnGap is the number of spaces between a table's columns.
	columnGap = 2

	// labelWidth fits the longest label of a field.
	labelWidth = 12
)

// printer formats the CLI's output. IDs, errors and payloads come from producers and handlers, so
// they must be escaped with package display before they reach a terminal.
type printer struct {
	out io.Writer
}

// printField escapes a value and prints it with its label. It prints nothing if the value is empty.
// Line breaks are kept, so pass a value through [display.Line] first to keep it on one line.
func (p printer) printField(label, value string) {
	p.printEscapedField(label, display.Lines(display.MaxPayload, value))
}

// printLineField is [printer.printField] for a value that has to stay on one line.
func (p printer) printLineField(label, value string) {
	p.printField(label, display.Line(value))
}

// printEscapedField is [printer.printField] for a value that is already escaped.
func (p printer) printEscapedField(label, value string) {
	if value == "" {
		return
	}

	heading := fmt.Sprintf("  %-*s ", labelWidth, label)

	// Indenting every line keeps a value from passing for the CLI's own output.
	indent := strings.Repeat(" ", len(heading))
	fmt.Fprintln(p.out, heading+strings.ReplaceAll(value, "\n", "\n"+indent))
}

func (p printer) printJSON(value any) error {
	text, err := json.MarshalIndent(value, "", "  ")
	if err != nil {
		return err
	}

	_, err = fmt.Fprintf(p.out, "%s\n", display.EscapeJSON(text))
	return err
}

// printTables prints each table that has rows, preceded by a blank line.
func (p printer) printTables(tables ...*textTable) error {
	var errs []error
	for _, table := range tables {
		if len(table.rows) == 0 {
			continue
		}

		aligned := tabwriter.NewWriter(p.out, 0, 0, columnGap, ' ', 0)
		_, writeErr := fmt.Fprintf(aligned, "\n%s\n%s\n", table.header, strings.Join(table.rows, "\n"))
		flushErr := aligned.Flush()
		errs = append(errs, writeErr, flushErr)
	}
	return errors.Join(errs...)
}

// textTable holds tab-separated lines for [printer.printTables] to align. Its cells must already be
// escaped.
type textTable struct {
	header string
	rows   []string
}

func newTextTable(columns ...string) *textTable {
	return &textTable{header: strings.Join(columns, "\t")}
}

func (t *textTable) addRow(cells ...string) {
	t.rows = append(t.rows, strings.Join(cells, "\t"))
}
