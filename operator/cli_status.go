package operator

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// runStatus prints the overview. If some sections can't be read, it prints the rest and then
// returns an error.
func (c *cli) runStatus(ctx context.Context) error {
	s := readStatus(ctx, c.store, firstPageNumber)
	readErr := missingError(s.Missing)

	// The name is only a label, so failing to read it doesn't fail the command.
	database, _ := readDatabaseName(ctx, c.store)

	if c.flags.noPayloads {
		redactCalls(s.uncertainCalls)
	}
	if c.flags.json {
		printErr := c.printJSON(newStatusJSON(s, database))
		return errors.Join(printErr, readErr)
	}

	fmt.Fprintln(c.out, s.cliHeadline())
	if database != "" {
		fmt.Fprintln(c.out, "Database:", display.Line(database))
	}
	fmt.Fprintln(c.out, s.LastEvent())

	c.printFloods(s.Floods)
	if err := c.printLists(&s.lists, "Use --json to see more."); err != nil {
		return err
	}
	c.printQuietHandlers(s.Quiet())
	printErr := c.printTables(subscribersTable(s.Subscribers))
	fmt.Fprintln(c.out, "\n"+s.Limitations())

	return errors.Join(printErr, readErr)
}

func (p printer) printFloods(floods []flood) {
	for _, f := range floods {
		fmt.Fprintln(p.out, "\n"+f.Summary())
		p.printField("main error", f.Error)
		p.printEscapedField("what to do", f.Advice().String())
		p.printEscapedField("", f.Command())
	}
}

func (p printer) printQuietHandlers(quiet []subscriber) {
	if len(quiet) == 0 {
		return
	}

	fmt.Fprintln(p.out)
	for _, sub := range firstPage(quiet) {
		fmt.Fprintf(p.out, "%s was busy and went quiet %s.\n",
			display.Line(sub.SubscriberID), display.Ago(sub.LastProcessed))
	}
	p.printField("what to do", quietLead)
	p.printField("", strings.Join(quietCauses(), "\n"))
}

func subscribersTable(subscribers []subscriber) *textTable {
	table := newTextTable("SUBSCRIBER", "CLAIMS", "LAST EVENT")
	for _, sub := range subscribers {
		table.addRow(display.Line(sub.SubscriberID), claimCount(sub.Claims), display.Ago(sub.LastProcessed))
	}
	return table
}

// missingError returns an error that lists the sections that couldn't be read, or nil if there are
// none.
func missingError(missing missingSections) error {
	if len(missing) == 0 {
		return nil
	}
	return errors.New("some data couldn't be read:\n  " + strings.Join(missing.Reasons(), "\n  "))
}
