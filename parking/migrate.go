package parking

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// Migrate creates the tables of parking beside those of the store, or brings them up to date. You need it only if the store does not
// come from Open. Call it at every start, in any number of instances. If the tables are current, it only reads. Consumers go on meanwhile.
//
// If it cannot update tables that still work, it only logs that, unless the store has the option RequireLatest.
func Migrate(ctx context.Context, store idempotency.Store) error {
	table, err := findTable(store)
	if err == nil {
		err = table.Migrate(ctx)
	}
	if err != nil {
		return fmt.Errorf("parking: Migrate: %w", err)
	}
	return nil
}

// WriteMigrations writes what [Migrate] does as SQL files for goose, atlas or a database's client. For a store of package postgres,
// the dialect is [sqlstore.PostgreSQL]. schema is that of the store's WithSchema, or "" for the default.
//
// It creates dir if it does not exist, and skips the steps that dir has. The files are named by a time that follows the
// migrations in dir, so write those of the store first.
func WriteMigrations(dir string, d sqlstore.Dialect, schema string) error {
	quoted := func(quote string) string {
		if schema == "" {
			return ""
		}
		return quote + strings.ReplaceAll(schema, quote, quote+quote) + quote + "."
	}
	var err error
	switch d {
	case sqlstore.PostgreSQL():
		err = writeSteps(dir, tables.PostgreSQL{}, quoted(`"`))
	case sqlstore.MySQL():
		err = writeSteps(dir, tables.MySQL{}, quoted("`"))
	case sqlstore.SQLite():
		err = writeSteps(dir, tables.SQLite{}, "")
	default:
		err = errors.New("the dialect is not set; pass sqlstore.PostgreSQL(), MySQL() or SQLite()")
	}
	if err != nil {
		return fmt.Errorf("parking: WriteMigrations: %w", err)
	}
	return nil
}

func writeSteps(dir string, d tables.Dialect, quoted string) error {
	steps, err := migrations.Parking.Steps(d, quoted)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil { //nolint:gosec // others may read it
		return err
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	const layout = "20060102150405"
	last, has := time.Now().UTC(), make(map[string]bool)
	for _, file := range files {
		number, name, _ := strings.Cut(file.Name(), "_")
		has[name] = true
		// The store's files are dated a few seconds ahead.
		if at, err := time.Parse(layout, number); err == nil && at.After(last) {
			last = at
		}
	}
	for i, step := range steps {
		name := fmt.Sprintf("idempotency_parking_%d.sql", i+1)
		if has[name] {
			continue
		}
		last = last.Add(time.Second)
		if err := os.WriteFile(filepath.Join(dir, last.Format(layout)+"_"+name), []byte(step), 0o644); err != nil { //nolint:gosec // others may read it
			return err
		}
	}
	return nil
}
