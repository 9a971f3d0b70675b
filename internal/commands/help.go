package commands

import (
	"fmt"
	"strings"
)

//nolint:gosec // The passwords are examples.
const connectionHelp = `Set DATABASE_URL to your database's connection string:

  postgres://user:password@localhost/shop   PostgreSQL
  mysql://user:password@localhost/shop      MySQL or MariaDB
  user:password@tcp(localhost:3306)/shop    MySQL or MariaDB, as a Go driver DSN
  sqlite:orders.db                          SQLite

golang-migrate URLs also work, such as pgx5://localhost/shop and mysql://user:password@tcp(localhost:3306)/shop.

Set IDEMPOTENCY_SCHEMA to the PostgreSQL schema or MySQL database that holds the tables. It defaults to the first
schema in the search path, or the database in DATABASE_URL.`

// These are the widths of the left column in the list of commands and in a command's own help.
const (
	listColumn = 32
	flagColumn = 18
)

// help describes the command that words start with, or lists all the commands if there isn't one.
func (p program) help(words []string) string {
	switch {
	case len(words) > 0 && p.find(words[0]) != nil:
		return describe(p.find(words[0]))
	case p.find("migrate") != nil:
		// Only the standalone CLI has that command, and connects by itself.
		return "Usage: idempotency COMMAND\n\n" + p.listCommands() + "\n\n" + connectionHelp
	default:
		return p.listCommands()
	}
}

func (p program) listCommands() string {
	var text strings.Builder
	text.WriteString("  SUBSCRIBER is a handler's subscriber ID, and ID is an event ID. " +
		"NAME and KEY are a call's name and operation key.")

	for _, section := range p {
		text.WriteString("\n\n  " + section.title + ":")
		for _, c := range section.commands {
			text.WriteString(helpRow(c.usage, c.summary, listColumn))
		}
	}

	return text.String() + "\n\n  Flags:" + flagRows(p.commands(), listColumn) +
		helpRow("--", "stop parsing flags, so you can pass an ID that starts with a dash", listColumn) +
		"\n\n  Add --help to any command for details, the flags that it takes and an example."
}

// describe returns the help for all the forms of one command.
func describe(forms []command) string {
	var text strings.Builder
	text.WriteString(usageLines(forms))
	var examples string
	for _, c := range forms {
		if c.details != "" {
			text.WriteString("\n\n" + c.details)
		}
		if c.example != "" {
			examples += "\n  idempotency " + c.example
		}
	}

	if flags := flagRows(forms, flagColumn); flags != "" {
		text.WriteString("\n\nFlags:" + flags)
	}
	return text.String() + "\n\nExample:" + examples
}

func usageLines(forms []command) string {
	var text strings.Builder
	text.WriteString("Usage:")
	for _, c := range forms {
		text.WriteString("\n  idempotency " + c.usage)
	}
	return text.String()
}

func flagRows(commands []command, width int) (rows string) {
	set := newFlagSet(new(Flags))
	for _, name := range flagsOf(commands) {
		value, help, _ := strings.Cut(set.Lookup(strings.TrimPrefix(name, "--")).Usage, "\t")
		rows += helpRow(name+value, help, width)
	}
	return rows
}

// helpRow starts a new line with two columns. If left is too wide, right goes below it.
func helpRow(left, right string, width int) string {
	if len(left)+2 > width {
		return fmt.Sprintf("\n  %s\n  %*s%s", left, width, "", right)
	}
	return fmt.Sprintf("\n  %-*s%s", width, left, right)
}
