package main

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator"
)

// usage is printed after package operator's help, which covers all the other commands.
//
//nolint:gosec // The passwords are examples.
const usage = `
  Set up the database:
  migrate                         create or upgrade the library's tables, except for outboxes
  write-migrations DIALECT DIR    write migration files for golang-migrate or goose (no database needed);
                                  DIALECT is postgres, mysql or sqlite; add --outbox[=NAME] to include an outbox,
                                  and --delays to include the table for its delayed messages

Set DATABASE_URL to your database's connection string:

  postgres://user:password@localhost/shop   PostgreSQL
  mysql://user:password@localhost/shop      MySQL or MariaDB
  user:password@tcp(localhost:3306)/shop    MySQL or MariaDB, as a Go driver DSN
  sqlite:orders.db                          SQLite

golang-migrate URLs also work, such as pgx5://localhost/shop and mysql://user:password@tcp(localhost:3306)/shop.

Set IDEMPOTENCY_SCHEMA to the PostgreSQL schema or MySQL database that holds the tables. It defaults to the first
schema in the search path, or the database in DATABASE_URL.`

// commandHelps describes the commands that package operator doesn't have.
var commandHelps = map[string]string{
	"migrate": `Usage:
  idempotency migrate

Create or upgrade the library's tables in the database at DATABASE_URL. It's safe to run this
command more than once.

It doesn't create or upgrade an outbox's tables. For those, call outbox.Migrate, or use
"idempotency write-migrations" with --outbox.

Example:
  DATABASE_URL=postgres://localhost/shop idempotency migrate`,

	"write-migrations": `Usage:
  idempotency write-migrations DIALECT DIR

Write the library's tables to DIR as migration files for golang-migrate or goose. DIALECT is
postgres, mysql or sqlite. The command only adds the files that DIR doesn't have yet, and doesn't
need a database.

Flags:
  --outbox        include the default outbox
  --outbox=NAME   include a named outbox
  --delays        include the table for each outbox's delayed messages

Example:
  idempotency write-migrations postgres db/migrations --outbox`,
}

func wantsHelp(args []string) bool {
	if len(args) == 0 || args[0] == "help" {
		return true
	}

	for _, arg := range args {
		switch arg {
		case "-h", "-help", "--help":
			return true
		case "--":
			// Anything after this is an ID, even if it looks like a flag.
			return false
		}
	}
	return false
}

// helpTopic returns the command that the user is asking about, or "" if they didn't name one.
func helpTopic(args []string) string {
	for _, arg := range args {
		if arg != "help" && !strings.HasPrefix(arg, "-") {
			return arg
		}
	}
	return ""
}

// printHelp describes a command, or lists all the commands if there's no such command.
func printHelp(ctx context.Context, command string, out io.Writer) error {
	if text, ok := commandHelps[command]; ok {
		_, err := fmt.Fprintln(out, text)
		return err
	}
	if err := operator.Run(ctx, nil, []string{"help", command}, nil, out); err == nil {
		return nil
	}

	fmt.Fprintln(out, "Usage: idempotency COMMAND")
	fmt.Fprintln(out)
	err := operator.Run(ctx, nil, []string{"--help"}, nil, out)
	fmt.Fprintln(out, usage)
	return err
}
