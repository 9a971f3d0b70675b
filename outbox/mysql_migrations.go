package outbox

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

// MariaDB's dump tool writes the values of generated columns, which MySQL refuses to restore. Statements work with both kinds
// of columns, so this step may fail. It always fails before MySQL 8.0.13. It has no version, because later steps must not wait for it.
const plainSize = "alter table {table} modify size integer default (length(envelope))"

// Handlers cannot publish while the server copies the table, and a backup may keep it from beginning for hours.
const (
	maxCopiedMessages = 1000
	maxCopiedBytes    = 32 << 20
	maxCopyWait       = 5 * time.Second
)

func migrateMySQL(ctx context.Context, db *sql.DB, c config) error {
	m, err := findMySQL(ctx, db, c)
	if err != nil {
		return err
	}
	v, err := findVitess(ctx, db, m)
	if err != nil {
		return err
	}
	set := c.set
	set.IsSharded = v != nil && v.isSharded
	if err := set.Migrate(ctx, tables.MySQL{}, db, tables.Config{Schema: c.schema, Logger: c.logger}); err != nil {
		return err
	}
	if err := m.makeSizePlain(ctx, db); err != nil {
		c.log().WarnContext(ctx, "idempotency: MySQL may refuse a dump of the outbox; run outbox.Migrate again, or execute the statement",
			"statement", m.text(plainSize), "err", err)
	}
	return nil
}

func (m mySQL) makeSizePlain(ctx context.Context, db *sql.DB) error {
	// The caller needs the rest of its time to start.
	wait := maxCopyWait
	if deadline, ok := ctx.Deadline(); ok {
		wait = min(wait, time.Until(deadline)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	var other any
	var extra string
	err := db.QueryRowContext(ctx, m.text("show columns from {table} like 'size'")).Scan(&other, &other, &other, &other, &other, &extra)
	if err != nil || extra != "STORED GENERATED" {
		return err
	}
	var messages, size int64
	err = db.QueryRowContext(ctx, m.text("select count(*), coalesce(sum(size), 0) from (select size from {table} limit %d) m", maxCopiedMessages+1)).
		Scan(&messages, &size)
	if err != nil {
		return err
	}
	if messages > maxCopiedMessages || size > maxCopiedBytes {
		return errors.New("the backlog is too large to copy while handlers wait")
	}
	return migrations.ExecuteOnMySQL(ctx, db, m.schema, m.text(plainSize))
}
