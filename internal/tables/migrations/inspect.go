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

// These versions of the store each add a feature that the library can run without.
const (
	// FailuresVersion adds the table of failed events.
	FailuresVersion = 4

	// openCallsVersion adds an index on calls that have no response yet. Only MySQL needs this
	// step.
	openCallsVersion = 5

	// changesVersion adds the audit log.
	changesVersion = 6
)

// featureByVersion names the feature that stays disabled until the store reaches each version.
var featureByVersion = map[int]string{
	FailuresVersion:  "the list of failed events",
	openCallsVersion: "the index of open calls",
	changesVersion:   "the record of changes by people",
}

var errNoShardKey = fmt.Errorf("%w: the keyspace or its tables are sharded; "+
	"name the shard key of messages with WithShardKey", idempotency.ErrSetup)

// Inspect locates the store's tables and returns them along with their version. If the setup could
// lose claims, the error wraps [idempotency.ErrSetup]. The caller must set the result's Access
// field before using it.
//
// On PostgreSQL, Inspect may also record its choice of schema in a column comment; see [pinSchema].
func Inspect(
	ctx context.Context, dialect tables.Dialect, db *sql.DB, config tables.Config,
) (*tables.Tables, int, error) {
	sharding, err := findSharding(ctx, dialect, db, config)
	if err != nil {
		return nil, 0, err
	}
	needsShardKey := sharding != nil && !config.ForOperators
	if needsShardKey && config.ShardKey == nil {
		return nil, 0, errNoShardKey
	}

	backend := backendFor(dialect, config.Log())
	info, err := backend.inspect(ctx, db, config.Schema)
	if err != nil {
		return nil, 0, err
	}

	version, err := backend.version(ctx, db, Store, info.schemaPrefix)
	if err != nil {
		return nil, 0, err
	}
	if version == 0 {
		return nil, 0, missingVersionError(ctx, dialect, db, info.schemaPrefix)
	}
	if err := checkVersion(ctx, config.Log(), dialect, info.schemaPrefix, version); err != nil {
		return nil, 0, err
	}

	if isPostgreSQL(dialect) && !config.ForOperators {
		if err := CheckCitus(ctx, db, config.Log(), info.schemaPrefix+claimTable); err != nil {
			return nil, 0, err
		}
		if err := pinSchema(ctx, db, config.Log(), config.Schema, claimTable, info.schemaPrefix); err != nil {
			return nil, 0, err
		}
	}

	return &tables.Tables{
		Dialect:       info.dialect,
		Schema:        info.schemaPrefix,
		Identity:      info.identity,
		Sharding:      sharding,
		Logger:        config.Logger,
		RequireLatest: config.RequireLatest,
	}, version, nil
}

// checkVersion returns an error if the store's tables are too old to use. If they're usable but
// outdated, it logs which features are disabled.
func checkVersion(
	ctx context.Context, log *slog.Logger, dialect tables.Dialect, schemaPrefix string, version int,
) error {
	steps, err := Store.readSteps(dialect)
	if err != nil {
		return err
	}
	if version < Store.minVersion {
		return fmt.Errorf("%w: the tables in %s have version %d, and %d is needed; "+
			"run Migrate, or apply the file of idempotency write-migrations",
			idempotency.ErrSetup, withoutDot(schemaPrefix), version, latestVersion(steps))
	}

	var disabled []string
	for _, step := range steps {
		if step.version > version {
			disabled = append(disabled, featureByVersion[step.version])
		}
	}
	if len(disabled) > 0 {
		log.WarnContext(ctx,
			"idempotency: some features are off, because the tables are older than the library; "+
				"run Migrate, or apply the file of idempotency write-migrations",
			"off", strings.Join(disabled, ", "), "schema", withoutDot(schemaPrefix), "version", version)
	}
	return nil
}
