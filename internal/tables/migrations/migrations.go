package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// retryInterval is how long a migration waits before it tries again to get a lock.
const retryInterval = 500 * time.Millisecond

// Migrate creates or updates the store's tables, giving them a shard key if they need one.
func Migrate(ctx context.Context, dialect tables.Dialect, db *sql.DB, config tables.Config) error {
	sharding, err := findSharding(ctx, dialect, db, config)
	if err != nil {
		return err
	}
	set := Store
	set.IsSharded = sharding != nil

	backend := backendFor(dialect, config.Log())
	schemaPrefix, err := backend.resolveSchema(ctx, db, set, config.Schema)
	if err != nil {
		return err
	}
	isNew, err := isNewStore(ctx, backend, db, set, schemaPrefix)
	if err != nil {
		return err
	}

	if err := set.Migrate(ctx, dialect, db, config); err != nil {
		return err
	}

	if isNew {
		// The service may have lost its tables, but this isn't a warning because every new service
		// also gets here once.
		config.Log().InfoContext(ctx,
			"idempotency: created an empty table of claims; "+
				"this is normal on first use, but if the service has used this library before, stop the service, "+
				"because its parked events are missing "+
				"and redelivered events will be processed again "+
				"(see docs/troubleshooting.md#claims-are-missing-at-startup)",
			"table", schemaPrefix+claimTable,
			"other_schemas", cmp.Or(describeOtherSchemas(ctx, dialect, db, schemaPrefix), "none"))
	}
	return nil
}

// MigrateParking creates or updates the parking tables in the store's schema.
func MigrateParking(ctx context.Context, t *tables.Tables) error {
	config := tables.Config{
		Schema:        tables.Unquote(t.Schema),
		RequireLatest: t.RequireLatest,
		Logger:        t.Logger,
	}

	return t.Access(func(db *sql.DB) error {
		if err := Parking.Migrate(ctx, t.Dialect, db, config); err != nil {
			return err
		}
		if isPostgreSQL(t.Dialect) {
			return restoreGateFunction(ctx, t, db)
		}
		return nil
	})
}

// Migrate creates the set's tables or brings them up to date.
//
// If the migration fails but the existing tables are still usable, Migrate logs the error instead
// of returning it, unless config.RequireLatest is set. That way, upgrading the library doesn't stop
// a service whose role isn't allowed to alter the tables.
func (s Set) Migrate(ctx context.Context, dialect tables.Dialect, db *sql.DB, config tables.Config) error {
	steps, err := s.readSteps(dialect)
	if err != nil {
		return err
	}

	backend := backendFor(dialect, config.Log())
	if config.RequireLatest {
		return backend.migrate(ctx, db, s, config.Schema, steps)
	}
	return s.migrateBestEffort(ctx, backend, db, config, steps)
}

// Version reads the set's current version from the database. It returns 0 if the tables don't
// exist.
func (s Set) Version(ctx context.Context, t *tables.Tables, db *sql.DB) (int, error) {
	return backendFor(t.Dialect, t.Log(ctx)).version(ctx, db, s, t.Schema)
}

// isNewStore reports whether the schema has neither a recorded version nor any claims. The version
// alone isn't enough, because tables restored from a dump can lose their version and keep their
// claims.
func isNewStore(ctx context.Context, backend backend, db *sql.DB, set Set, schemaPrefix string) (bool, error) {
	version, err := set.tryVersion(ctx, backend, db, schemaPrefix)
	if errors.Is(err, tables.ErrUnavailable) {
		return false, err
	}
	if err != nil || version != 0 {
		return false, nil //nolint:nilerr // The migration reads the version too, and reports any failure.
	}

	// An error is expected here, since a new store has no table to query.
	hasClaims, err := hasAnyClaim(ctx, db, schemaPrefix)
	if errors.Is(err, tables.ErrUnavailable) {
		return false, err
	}
	return !hasClaims, nil
}

// migrateBestEffort applies the missing steps, and tolerates a failure as long as the tables are
// usable afterwards.
func (s Set) migrateBestEffort(
	ctx context.Context, backend backend, db *sql.DB, config tables.Config, steps []step,
) error {
	// Open tolerates a failure of parking's whole migration, so even this step can be optional.
	var schemaPrefix string
	err := tables.TryOptional(ctx, db, func() error {
		var err error
		schemaPrefix, err = backend.resolveSchema(ctx, db, s, config.Schema)
		return err
	})
	if err != nil {
		return err
	}

	// A step can block on a lock, and the rest of startup often shares this deadline. If the
	// service can run without the migration, leave half of the time for the rest.
	migrateCtx := ctx
	deadline, hasDeadline := ctx.Deadline()
	if hasDeadline && s.isUsable(ctx, backend, db, schemaPrefix) {
		var cancel context.CancelFunc
		migrateCtx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}

	err = tables.TryOptional(migrateCtx, db, func() error {
		return backend.migrate(migrateCtx, db, s, config.Schema, steps)
	})
	if errors.Is(err, tables.ErrUnavailable) {
		return err
	}
	if err != nil {
		if !s.isUsable(ctx, backend, db, schemaPrefix) {
			return err
		}
		config.Log().ErrorContext(ctx,
			"idempotency: tables were not updated, but still work; "+
				"to finish upgrading the library's tables, run Migrate as the role that owns them",
			"schema", withoutDot(schemaPrefix), "table", s.Table, "err", err)
	}
	return nil
}

// isUsable reports whether the library can run on the set's tables as they are now.
func (s Set) isUsable(ctx context.Context, backend backend, db *sql.DB, schemaPrefix string) bool {
	// The error can be ignored because the migration reads the version too, and reports any
	// failure.
	version, _ := s.tryVersion(ctx, backend, db, schemaPrefix)
	return version >= s.minVersion
}

// tryVersion reads the set's version for a caller that can do without it.
func (s Set) tryVersion(ctx context.Context, backend backend, db *sql.DB, schemaPrefix string) (int, error) {
	var version int
	err := tables.TryOptional(ctx, db, func() error {
		var err error
		version, err = backend.version(ctx, db, s, schemaPrefix)
		return err
	})
	return version, err
}

// waitBeforeRetry sleeps for [retryInterval]. If ctx is canceled, it returns early with the
// context's error.
func waitBeforeRetry(ctx context.Context) error {
	wait.Sleep(ctx, retryInterval)
	return ctx.Err()
}
