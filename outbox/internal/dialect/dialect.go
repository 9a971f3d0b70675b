// Package dialect holds the outbox's SQL for PostgreSQL, MySQL, Vitess and SQLite. [Open] returns
// the [Dialect] for a pool, so that package outbox never has to know which database it's on.
//
// Package internal/tables/outboxes has the SQL with which operators reach the same tables. Both
// packages know the format of the lease on PostgreSQL, so a change to it has to be made in both.
package dialect

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/logs"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// TxPollInterval is how often an idle forwarder polls in a transaction instead of peeking. A
	// peek could return stale results forever, for example on a connection that the service has
	// returned to the pool with a transaction still open.
	TxPollInterval = 10 * time.Second

	// LeaseDuration is how long other instances wait for one that has crashed or whose publisher
	// hangs.
	LeaseDuration = 10 * time.Second
)

// These limits apply to each batch, whose messages are all in memory at once. A message larger than
// MaxBatchBytes gets a batch to itself.
const (
	MaxBatchMessages = 100
	MaxBatchBytes    = 8 << 20
)

// Dialect runs the outbox's SQL on one kind of database.
//
// Messages are ordered by their offset, the auto-incrementing number that each row gets when it's
// inserted. The logs and the CLI call it the message's number.
type Dialect interface {
	Leaser

	// TableName returns the schema-qualified name of the outbox table.
	TableName() string

	// OpenDelayed finds the table for delayed messages.
	OpenDelayed(ctx context.Context, cfg Config) (DelayedTable, error)

	// Insert stores encoded messages in the caller's transaction and returns that transaction's
	// location.
	Insert(ctx context.Context, tx any, envelopes [][]byte) (Location, error)

	// Locate returns the server and database that q is connected to.
	Locate(ctx context.Context, q Querier) (Location, error)

	// DryRun checks at startup that messages can be stored and forwarded, without committing
	// anything. It calls locate to record the outbox's location for the first time. It may then call
	// store with a [*sql.Tx] in which to store a test message.
	DryRun(ctx context.Context, locate, store DryRunStep) error

	// Transact runs fn in a short transaction on the outbox's own pool. On SQLite, fn may be called
	// more than once.
	Transact(ctx context.Context, fn func(conn *sql.Conn) error) error

	// PeekConn returns a connection for a peek, which the caller must close.
	PeekConn(ctx context.Context) (*sql.Conn, error)

	// Peek reports whether any messages are waiting. It uses a single query and needs no
	// transaction.
	Peek(ctx context.Context, conn *sql.Conn) (bool, error)

	// FirstOffset returns the lowest offset, or NULL if the table is empty.
	FirstOffset(ctx context.Context, q Querier) (sql.NullInt64, error)

	// LastOffset returns the highest offset, or zero if the table is empty.
	LastOffset(ctx context.Context, q Querier) (int64, error)

	// List returns the IDs and sizes of up to limit messages in the range (after, last], in
	// order. If it returns a message, it also returns that transaction's earlier ones in the range.
	List(ctx context.Context, q Querier, after, last int64, limit int) ([]Entry, error)

	// Load returns the messages with the given offsets, in order, omitting any that no longer
	// exist.
	Load(ctx context.Context, q Querier, offsets []int64) ([]Message, error)

	// Delete deletes published messages, of which there must be at least one. If they're the start
	// of a batch from TakeBatch, it also releases the batch's lease.
	Delete(ctx context.Context, q Querier, published []RowID) error

	// Backlog measures the messages that are waiting.
	Backlog(ctx context.Context, q Querier) (Backlog, error)

	// FailureWriter returns the writer that saves why a message can't be published.
	FailureWriter() outboxes.FailureWriter

	// FailureSession runs that writer's statements in a transaction from Transact.
	FailureSession(conn *sql.Conn) outboxes.Session
}

// Leaser manages the lease, which lets only one instance forward the table at a time.
//
// A sequential forwarder takes the lease for one batch and identifies it by the batch's first
// offset. A keyed forwarder holds the lease under an owner ID for as long as it has work. Both
// compete for the same lease, so they can run side by side.
type Leaser interface {
	// TakeBatch leases the next batch and returns its messages. It returns no messages if another
	// instance has the lease.
	TakeBatch(ctx context.Context, q Querier) ([]Message, error)

	// SetLeaseExpiry makes the lease on the batch that starts at firstOffset expire after ttl. A
	// ttl of zero releases the lease.
	SetLeaseExpiry(ctx context.Context, q Querier, firstOffset int64, ttl time.Duration) error

	// AcquireOrRenewLease takes or renews the lease for owner, and returns a range that covers the
	// waiting messages and ends at the last one. It takes no lease and returns an empty range if
	// another instance has the lease, or if there are no messages.
	AcquireOrRenewLease(ctx context.Context, q Querier, owner int64) (OffsetRange, error)

	// ReleaseLease releases the lease if owner has it. On MySQL and SQLite, owner may also be a
	// batch's first offset.
	ReleaseLease(ctx context.Context, q Querier, owner int64) error
}

// Config says which tables an outbox uses.
type Config struct {
	Schema    string
	HasDelays bool

	// MigrationSet has the outbox's table name and its migrations.
	MigrationSet migrations.Set

	// Logger is nil if the default logger should be used.
	Logger watermill.LoggerAdapter
}

func (c Config) log() *slog.Logger {
	return logs.To(c.Logger)
}

func (c Config) migrate(ctx context.Context, kind tables.Dialect, db *sql.DB) error {
	return c.MigrationSet.MigrateOutbox(ctx, kind, db, tables.Config{Schema: c.Schema, Logger: c.Logger}, c.HasDelays)
}

// Open finds the outbox table and returns the dialect for db.
func Open(ctx context.Context, db *sql.DB, cfg Config) (Dialect, error) {
	kind, err := detectDatabase(ctx, db)
	if err != nil {
		return nil, err
	}

	openDialect := tables.Choose(kind, openPostgreSQL, openMySQL, openSQLite)
	d, err := openDialect(ctx, db, cfg)
	if err != nil {
		return nil, err
	}

	set := cfg.MigrationSet
	if v, isVitess := d.(vitess); isVitess {
		set.IsSharded = v.isSharded
	}
	if err := set.CheckAside(ctx, kind, db, strings.TrimSuffix(d.TableName(), set.Table)); err != nil {
		return nil, err
	}
	return d, nil
}

// Migrate creates or upgrades the outbox's tables.
func Migrate(ctx context.Context, db *sql.DB, cfg Config) error {
	kind, err := detectDatabase(ctx, db)
	if err != nil {
		return err
	}

	migrateDialect := tables.Choose(kind, migratePostgreSQL, migrateMySQL, migrateSQLite)
	return migrateDialect(ctx, db, cfg)
}

// FindDefaultSchema returns the schema in which an outbox without WithSchema would find its table,
// or "" if it would find none. SQLite has no schemas, so the result is always "" there.
func FindDefaultSchema(ctx context.Context, db *sql.DB, cfg Config) (string, error) {
	kind, err := detectDatabase(ctx, db)
	if err != nil {
		return "", err
	}

	query := tables.Choose(kind,
		"select nspname::text from pg_class c join pg_namespace n on n.oid = relnamespace where c.oid = to_regclass($1)",
		"select table_schema from information_schema.tables where table_schema = database() and table_name = ?",
		"select '' where ? is null")

	var schema string
	err = db.QueryRowContext(ctx, query, cfg.MigrationSet.Table).Scan(&schema)
	if errors.Is(err, sql.ErrNoRows) {
		return "", nil
	}
	return schema, err
}

// wrongTxError returns the error for a transaction that isn't one of the wanted types.
func wrongTxError(wanted string, tx any) error {
	err := fmt.Errorf("%w; the outbox needs %s, got %T", idempotency.ErrNoTx, wanted, tx)

	switch fmt.Sprintf("%T", tx) {
	case "*gorm.DB":
		return fmt.Errorf("%w; inside GORM's Transaction, pass tx.Statement.ConnPool to outbox.InTx", err)
	case "*gorm.PreparedStmtTX":
		return fmt.Errorf("%w; with GORM's PrepareStmt, pass tx.Statement.ConnPool.(*gorm.PreparedStmtTX).Tx to outbox.InTx", err)
	default:
		return err
	}
}

// detectDatabase finds out which kind of database db is connected to.
func detectDatabase(ctx context.Context, db *sql.DB) (tables.Dialect, error) {
	var version string
	if err := db.QueryRowContext(ctx, "select version()").Scan(&version); err != nil {
		// SQLite has no version() function.
		if isSQLite(ctx, db) {
			return tables.SQLite{}, nil
		}
		return nil, err
	}

	// MySQL's and MariaDB's versions start with a digit, while PostgreSQL's starts with its name,
	// and letters sort after digits.
	if version != "" && version[0] <= '9' {
		return tables.MySQL{}, nil
	}
	return tables.PostgreSQL{}, nil
}

func isSQLite(ctx context.Context, db *sql.DB) bool {
	err := tables.RetryWhileBusy(ctx, func() error {
		var version string
		return db.QueryRowContext(ctx, "select sqlite_version()").Scan(&version)
	})
	return err == nil
}

// noOwner is an ID that never holds the lease, since offsets are positive and owner IDs are
// negative.
const noOwner = 0

// nextBatchOffsets returns the offsets of the messages in the next batch, ignoring any above
// maxOffset.
func nextBatchOffsets(ctx context.Context, d Dialect, q Querier, maxOffset int64) ([]int64, error) {
	entries, err := d.List(ctx, q, 0, maxOffset, MaxBatchMessages)
	if err != nil {
		return nil, err
	}
	return OffsetsOf(EntriesWithin(entries, MaxBatchMessages, MaxBatchBytes)), nil
}

// offsetsUpToLast returns the range of all offsets up to the table's last message.
func offsetsUpToLast(ctx context.Context, d Dialect, q Querier) (OffsetRange, error) {
	last, err := d.LastOffset(ctx, q)
	if err != nil || last == 0 {
		return OffsetRange{}, err
	}

	waiting := allOffsets()
	waiting.Last.Int64 = last
	return waiting, nil
}
