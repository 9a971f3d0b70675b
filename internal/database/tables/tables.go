// Package tables holds the library's tables: their migrations, the statements on them, and what operators do with them. All
// store packages use it, so a service can change from one to the other.
package tables

import (
	"context"
	"database/sql"
	"embed"
	"fmt"
	"io/fs"
	"log/slog"
	"regexp"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
)

//go:embed migrations
var migrations embed.FS

// Tables are the tables in one database.
type Tables struct {
	Dialect
	Statements
	// Identity is the same for all pools that lead to these tables. If the database has no name for itself, each pool has an
	// identity of its own.
	Identity string
	Parking  *Parking
	// Sharded is nil unless the tables have a shard key.
	Sharded *Sharded

	// schema is quoted and ends with a dot.
	schema          string
	hasFailureTable atomic.Bool
	replays         replays
	hotRows         hotRows

	access Access
	// target names the shards that get all statements. If it is empty, vtgate chooses.
	target string
	// writers makes the store's own writes queue with events if the database allows only one writer.
	writers conns.Limit
}

// Access lends a pool.
type Access func(do func(db *sql.DB) error) error

// Config is what users choose.
type Config struct {
	Schema string
	// ForOperators says that the store writes no claims.
	ForOperators  bool
	RequireLatest bool
	// ShardKey is a pointer, so that released types stay comparable.
	ShardKey *func(msg *message.Message) string
}

// Open finds the tables. Its errors wrap [idempotency.ErrSetup] if claims could not be written or would get lost. limit is that
// of the pool.
func Open(ctx context.Context, d Dialect, access Access, config Config, limit conns.Limit) (*Tables, error) {
	t := &Tables{Dialect: d, access: access}
	if d.IsEmbedded() {
		t.writers = limit
	}
	return t, access(func(db *sql.DB) error {
		sharded, err := findSharded(ctx, d, db, config)
		if err != nil {
			return err
		}
		if sharded != nil && config.ShardKey == nil && !config.ForOperators {
			return errNoShardKey
		}
		d, quoted, identity, err := d.inspect(ctx, db, config.Schema)
		if err != nil {
			return err
		}
		if identity == "" {
			identity = fmt.Sprintf("pool %p", limit)
		}
		t.Dialect, t.Identity, t.Statements = d, identity, d.statements(in(quoted))
		t.schema = quoted
		if sharded != nil {
			sharded.Tables, t.Sharded, t.Statements = t, sharded, t.withShardKey(in(quoted))
		}
		t.Parking = newParking(t, limit)
		if err := t.checkVersion(ctx, db); err != nil {
			return err
		}
		if _, hasPath := d.(PostgreSQL); hasPath && !config.ForOperators {
			if err := keepPlace(ctx, db, config.Schema, claimTable, quoted); err != nil {
				return err
			}
		}
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		type statement struct {
			text string
			args []any
		}
		// The database checks columns, keys and privileges when it plans a statement. That is the last one of a text.
		statements := []statement{
			{t.Record, []any{"", ""}},
			{t.Claim, []any{"", "", "", nil}},
			// The mark must be a date, because some dialects read it as one.
			{t.Produce, t.ProducedArgs(idempotency.Key{}, "2000-01-01", []*message.Message{{}})[0]},
			{t.deleteProduced, []any{keyList{{"", ""}}}},
		}
		if config.ForOperators {
			statements = statements[:1]
		}
		for _, statement := range statements {
			err := untilFree(ctx, func() error {
				_, err := t.On(conn).ExecContext(ctx, "explain "+statement.text[strings.LastIndex(statement.text, ";\n")+1:], statement.args...)
				return err
			})
			if err != nil {
				return fmt.Errorf("%w: %w", idempotency.ErrSetup, err)
			}
		}
		if d.IsEmbedded() || t.On(conn).IsVitess() {
			return nil
		}
		var version string
		err = conn.QueryRowContext(ctx, "select version()").Scan(&version)
		if err == nil && !familiar.MatchString(version) {
			slog.WarnContext(ctx, "idempotency: database server was never tested with this library; run the tests of docs/versions.md on it", "version", version)
		}
		return err
	})
}

// familiar matches the versions of PostgreSQL, MariaDB and MySQL, but not those of servers that only speak their language.
var familiar = regexp.MustCompile(`^PostgreSQL (1[3-9]|[2-9]\d)(\.\d+|beta\d+|rc\d+|devel)? |MariaDB|^([89]|\d\d)\.\d+\.\d+(-\d\S*|(-google|-azure|-commercial|(-u\d+)?-cloud)?(-log)?)$`)

// in returns a function that replaces "{schema}" in statements, and in texts that begin with it.
func in(schema string) func(text string) string {
	return strings.NewReplacer("'{schema}", "'"+strings.ReplaceAll(schema, "'", "''"), "{schema}", schema).Replace
}

// Steps returns the migrations of a dialect, in order.
func Steps(dialect, schema string) []string {
	files, _ := fs.Glob(migrations, "migrations/"+dialect+"/*.sql")
	steps := make([]string, len(files))
	for i, file := range files {
		text, _ := migrations.ReadFile(file)
		steps[i] = in(schema)(string(text))
	}
	return steps
}
