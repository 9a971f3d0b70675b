package dialect

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// mySQLConvertSizeColumn turns size from a generated column into a regular one. MariaDB's dump tool
// writes out the values of generated columns, and MySQL refuses to restore such a dump.
//
// The outbox works with either kind of column, so this upgrade is allowed to fail, as it always
// does before MySQL 8.0.13. It isn't a numbered migration, because a failure would then block later
// ones.
const mySQLConvertSizeColumn = "alter table {table} modify size integer default (length(envelope))"

// Converting the column copies the table, and handlers can't publish until that's done. The upgrade
// is therefore postponed if the table is large, or if it's busy, as it can be for hours during a
// backup.
const (
	maxCopiedMessages = 1000
	maxCopiedBytes    = 32 << 20
	maxCopyWait       = 5 * time.Second
)

func migrateMySQL(ctx context.Context, db *sql.DB, cfg Config) error {
	m, _, err := inspectMySQL(ctx, db, cfg)
	if err != nil {
		return err
	}

	v, isVitess, err := detectVitess(ctx, m)
	if err != nil {
		return err
	}
	if isVitess && cfg.HasDelays {
		return errDelaysOnVitess
	}

	cfg.MigrationSet.IsSharded = isVitess && v.isSharded
	if err := cfg.migrate(ctx, tables.MySQL{}, db); err != nil {
		return err
	}

	err = m.convertSizeColumn(ctx)
	if errors.Is(err, tables.ErrUnavailable) {
		return err
	}
	if err != nil {
		const text = "idempotency: outbox postponed an optional upgrade of its table, " +
			"so MySQL may be unable to restore a mariadb-dump backup of that table; " +
			"run outbox.Migrate again later, or run the logged statement yourself, " +
			"which blocks publishing while it copies the table; until then, take backups with mysqldump"
		cfg.log().WarnContext(ctx, text, "statement", m.expand(mySQLConvertSizeColumn), "err", err)
	}
	return nil
}

// convertSizeColumn runs mySQLConvertSizeColumn if it's needed and can finish quickly.
func (m mySQL) convertSizeColumn(ctx context.Context) error {
	timeout := maxCopyWait
	if deadline, ok := ctx.Deadline(); ok {
		// Leave the caller half of its time for the rest of its startup.
		timeout = min(timeout, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	return tables.TryOptional(ctx, m.db, func() error {
		isGenerated, err := m.isSizeGenerated(ctx)
		if err != nil || !isGenerated {
			return err
		}

		if err := m.checkSmallEnoughToCopy(ctx); err != nil {
			return err
		}
		return migrations.ExecuteOnMySQL(ctx, m.db, m.schema, m.expand(mySQLConvertSizeColumn))
	})
}

func (m mySQL) isSizeGenerated(ctx context.Context) (bool, error) {
	row := m.db.QueryRowContext(ctx, m.expand("show columns from {table} like 'size'"))

	// The result's columns are Field, Type, Null, Key, Default and Extra.
	var ignored any
	var extra string
	if err := row.Scan(&ignored, &ignored, &ignored, &ignored, &ignored, &extra); err != nil {
		return false, err
	}
	return extra == "STORED GENERATED", nil
}

func (m mySQL) checkSmallEnoughToCopy(ctx context.Context) error {
	const query = "select count(*), coalesce(sum(size), 0) from (select size from {table} limit %d) m"

	var messages, totalBytes int64
	if err := m.db.QueryRowContext(ctx, m.expand(query, maxCopiedMessages+1)).Scan(&messages, &totalBytes); err != nil {
		return err
	}

	if messages > maxCopiedMessages || totalBytes > maxCopiedBytes {
		return errors.New("the outbox backlog is too large: copying the table would block handlers for too long")
	}
	return nil
}
