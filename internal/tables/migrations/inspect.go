package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"log/slog"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Inspect finds the tables and their version. Its errors wrap [idempotency.ErrSetup] if claims would get lost. The caller adds the
// access to the pool.
func Inspect(ctx context.Context, kind tables.Dialect, db *sql.DB, config tables.Config) (_ *tables.Tables, version int, err error) {
	d, t := dialectOf(kind, config.Log()), &tables.Tables{Logger: config.Logger, RequireLatest: config.RequireLatest}
	if t.Sharding, err = findSharding(ctx, kind, db, config); err != nil {
		return nil, 0, err
	}
	if t.Sharding != nil && config.ShardKey == nil && !config.ForOperators {
		return nil, 0, errNoShardKey
	}
	t.Dialect, t.Schema, t.Identity, err = d.inspect(ctx, db, config.Schema)
	if err == nil {
		version, err = d.version(ctx, db, Store, t.Schema)
	}
	if err == nil && version == 0 {
		err = noVersion(ctx, kind, db, t.Schema)
	}
	if err == nil {
		err = checkVersion(ctx, config.Log(), kind, t.Schema, version)
	}
	if _, isPostgreSQL := d.(postgreSQL); err == nil && isPostgreSQL && !config.ForOperators {
		CheckCitus(ctx, db, config.Log(), t.Schema+claimTable)
		err = keepPlace(ctx, db, config.Log(), config.Schema, claimTable, t.Schema)
	}
	return t, version, err
}

// checkVersion fails if the tables are too old for claims, and logs the features that they are too old for.
func checkVersion(ctx context.Context, log *slog.Logger, kind tables.Dialect, quoted string, version int) error {
	steps, err := Store.read(kind)
	if err != nil {
		return err
	}
	if version < Store.oldest {
		return fmt.Errorf("%w: the tables in %s have version %d, and %d is needed; run Migrate, or apply the file of idempotency write-migrations",
			idempotency.ErrSetup, withoutDot(quoted), version, latest(steps))
	}
	var off []string
	for _, s := range steps {
		if s.version > version {
			off = append(off, features[s.version])
		}
	}
	if len(off) > 0 {
		log.WarnContext(ctx, "idempotency: some features are off, because the tables are older than the library; run Migrate, or apply the file of idempotency write-migrations",
			"off", strings.Join(off, ", "), "schema", withoutDot(quoted), "version", version)
	}
	return nil
}

// MissingOutbox returns the error for an outbox whose table does not exist.
func MissingOutbox(table string) error {
	return fmt.Errorf("%w: table %s does not exist; run Migrate, or add it to your migrations with idempotency write-migrations --outbox, "+
		"or --outbox=NAME if it has a name; if your tool has applied that file before, the table was lost, so restore it or run outbox.Migrate", idempotency.ErrSetup, table)
}
