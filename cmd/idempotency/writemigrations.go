package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var errWriteUsage = errors.New("invalid arguments; usage: " +
	"idempotency write-migrations postgres|mysql|sqlite DIR [--outbox[=NAME]] [--delays]")

var errDelaysNeedOutbox = errors.New("--delays needs an outbox; add --outbox, or --outbox=NAME if it has a name")

var dialects = map[string]sqlstore.Dialect{
	"postgres": sqlstore.PostgreSQL(),
	"mysql":    sqlstore.MySQL(),
	"sqlite":   sqlstore.SQLite(),
	"sqlite3":  sqlstore.SQLite(), // This is goose's name for it.
}

// writeArgs holds the arguments to the write-migrations command.
type writeArgs struct {
	dialect sqlstore.Dialect
	dir     string

	// outboxes lists the outboxes to include. The default outbox has an empty name.
	outboxes []string

	// hasDelays adds a table of delayed messages for each of the outboxes.
	hasDelays bool
}

// writeMigrations runs the write-migrations command, and prints the files that it adds.
func writeMigrations(rawArgs []string, schema string, out io.Writer) error {
	args, err := parseWriteArgs(rawArgs)
	if err != nil {
		return err
	}

	opts := []sqlstore.Option{sqlstore.WithSchema(schema)}
	for _, name := range args.outboxes {
		opts = append(opts, sqlstore.WithOutboxMigration(name))
		if args.hasDelays {
			opts = append(opts, sqlstore.WithDelayMigration(name))
		}
	}

	// The directory may not exist yet, and WriteMigrations reports any other problem with it.
	before, _ := os.ReadDir(args.dir)
	if err := sqlstore.WriteMigrations(args.dir, args.dialect, opts...); err != nil {
		return err
	}
	return printNewFiles(out, args.dir, before)
}

func parseWriteArgs(args []string) (writeArgs, error) {
	var positional, outboxes []string
	var hasDelays bool
	for _, arg := range args {
		if !strings.HasPrefix(arg, "-") {
			positional = append(positional, arg)
			continue
		}
		if arg == "--delays" || arg == "-delays" {
			hasDelays = true
			continue
		}

		name, err := parseOutboxFlag(arg)
		if err != nil {
			return writeArgs{}, err
		}
		outboxes = append(outboxes, name)
	}

	if len(positional) != 2 {
		return writeArgs{}, errWriteUsage
	}
	dialectName := positional[0]
	dir := positional[1]

	dialect, ok := dialects[dialectName]
	if !ok {
		return writeArgs{}, errWriteUsage
	}
	if hasDelays && len(outboxes) == 0 {
		return writeArgs{}, errDelaysNeedOutbox
	}
	return writeArgs{dialect: dialect, dir: dir, outboxes: outboxes, hasDelays: hasDelays}, nil
}

// parseOutboxFlag returns the name in --outbox=NAME, or an empty name for a plain --outbox.
func parseOutboxFlag(arg string) (string, error) {
	flag, value, _ := strings.Cut(arg, "=")
	if flag != "--outbox" && flag != "-outbox" {
		return "", errWriteUsage
	}

	// Someone who writes --outbox=false doesn't want an outbox named "false".
	if value == "true" || value == "false" {
		return "", errWriteUsage
	}
	return value, nil
}

// printNewFiles prints the files in dir that weren't there before.
func printNewFiles(out io.Writer, dir string, before []os.DirEntry) error {
	after, err := os.ReadDir(dir)
	if err != nil {
		return err
	}

	if len(after) == len(before) {
		fmt.Fprintln(out, "The directory already has all the migration files.")
	}
	for _, file := range after {
		existed := slices.ContainsFunc(before, func(old os.DirEntry) bool { return old.Name() == file.Name() })
		if !existed {
			fmt.Fprintln(out, "Wrote", filepath.Join(dir, file.Name()))
		}
	}
	return nil
}
