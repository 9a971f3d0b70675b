package outbox

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
)

const mysqlTables = `create table {table} (
		id         bigint auto_increment primary key,
		created_at datetime(6) not null, -- UTC
		envelope   longblob not null,    -- JSON
		size       integer as (length(envelope)) stored
	) engine = InnoDB, row_format = dynamic;
	` + leaseTable

// A sequence of Vitess fills the ID. With auto_increment, two shards would use the same one, and Forward would delete both messages.
const shardedTables = `create table {table} (
		id         bigint primary key,
		shard_key  varbinary(255) not null,
		created_at datetime(6) not null,
		envelope   longblob not null,
		size       integer default (length(envelope))
	) engine = InnoDB, row_format = dynamic;
	` + leaseTable

// The lease has a row of its own. Locks on messages would wait for handlers that have not committed yet.
const leaseTable = `create table {table}_lease (
		id         integer primary key,
		message_id bigint not null, -- the first one of the turn
		held_until datetime(6) not null
	) engine = InnoDB;
	insert into {table}_lease (id, message_id, held_until) values (1, 0, utc_timestamp(6))`

// MariaDB's dump tool writes the values of generated columns, which MySQL refuses to restore. Statements work with both kinds
// of columns, so this step may fail. It always fails before MySQL 8.0.13.
const plainSize = "alter table {table} modify size integer default (length(envelope))"

// Handlers cannot publish while the server copies the table, and a backup may keep it from beginning for hours.
const (
	maxCopiedMessages = 1000
	maxCopiedBytes    = 32 << 20
	maxCopyWait       = 5 * time.Second
)

func migrateMySQL(ctx context.Context, db *sql.DB, c config) error {
	m, err := findMySQL(ctx, db, c)
	if err == nil && m.maxLength == 0 {
		err = m.create(ctx, db)
	}
	if err != nil {
		return err
	}
	if err := m.makeSizePlain(ctx, db); err != nil {
		c.log().WarnContext(ctx, "idempotency: MySQL may refuse a dump of the outbox; run outbox.Migrate again, or execute the statement",
			"statement", m.text(plainSize), "err", err)
	}
	return nil
}

func (m mySQL) create(ctx context.Context, db *sql.DB) error {
	v, err := findVitess(ctx, db, m)
	if err != nil {
		return err
	}
	statements := m.text(mysqlTables)
	if v != nil && v.isSharded {
		statements = m.text(shardedTables)
	}
	return migrations.MigrateMySQL(ctx, db, m.schema, []string{statements})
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
	return migrations.MigrateMySQL(ctx, db, m.schema, []string{m.text(plainSize)})
}
