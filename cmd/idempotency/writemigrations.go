package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/cmdline"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var dialects = map[string]sqlstore.Dialect{
	"postgres": sqlstore.PostgreSQL(),
	"mysql":    sqlstore.MySQL(),
	"sqlite":   sqlstore.SQLite(),
	"sqlite3":  sqlstore.SQLite(), // This is goose's name for it.
}

// WriteMigrations writes the missing migration files, and prints their names.
func (s setup) WriteMigrations(context.Context) error {
	dialectName, dir := s.line.Arg(0), s.line.Arg(1)
	dialect, ok := dialects[dialectName]
	if !ok {
		return fmt.Errorf("unknown dialect %q; usage: idempotency write-migrations postgres|mysql|sqlite DIR", dialectName)
	}

	opts := []sqlstore.Option{sqlstore.WithSchema(s.config.schema)}
	for _, name := range s.line.Outboxes {
		opts = append(opts, sqlstore.WithOutboxMigration(name))
		if s.line.Delays {
			opts = append(opts, sqlstore.WithDelayMigration(name))
		}
	}

	// The directory may not exist yet, and WriteMigrations reports any other problem with it.
	before, _ := os.ReadDir(dir)
	if err := sqlstore.WriteMigrations(dir, dialect, opts...); err != nil {
		return err
	}
	return printNewFiles(s.out, dir, before)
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
			fmt.Fprintln(out, "Wrote", cmdline.Escape(filepath.Join(dir, file.Name()), []string{dir}))
		}
	}
	return nil
}
