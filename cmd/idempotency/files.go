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

var errWriteUsage = errors.New("wrong arguments; run idempotency write-migrations postgres|mysql|sqlite DIR [--outbox] [--outbox=NAME]")

// dialects includes the spellings of goose.
var dialects = map[string]sqlstore.Dialect{
	"postgres": sqlstore.PostgreSQL(), "mysql": sqlstore.MySQL(), "sqlite": sqlstore.SQLite(), "sqlite3": sqlstore.SQLite(),
}

func writeMigrations(args []string, schema string, out io.Writer) error {
	opts := []sqlstore.Option{sqlstore.WithSchema(schema)}
	var words []string
	for _, arg := range args {
		switch flag, name, _ := strings.Cut(arg, "="); {
		// A user who writes true or false does not mean a name.
		case (flag == "--outbox" || flag == "-outbox") && name != "true" && name != "false":
			opts = append(opts, sqlstore.WithOutboxMigration(name))
		case strings.HasPrefix(arg, "-"):
			return errWriteUsage
		default:
			words = append(words, arg)
		}
	}
	if len(words) != 2 || dialects[words[0]] == (sqlstore.Dialect{}) {
		return errWriteUsage
	}
	dialect, dir := dialects[words[0]], words[1]

	// The folder may be missing, and WriteMigrations reports all other errors.
	before, _ := os.ReadDir(dir)
	if err := sqlstore.WriteMigrations(dir, dialect, opts...); err != nil {
		return err
	}
	after, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	if len(after) == len(before) {
		fmt.Fprintln(out, "The folder has all steps.")
	}
	for _, file := range after {
		if !slices.ContainsFunc(before, func(old os.DirEntry) bool { return old.Name() == file.Name() }) {
			fmt.Fprintln(out, "Wrote", filepath.Join(dir, file.Name()))
		}
	}
	return nil
}
