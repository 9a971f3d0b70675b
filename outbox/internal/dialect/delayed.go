package dialect

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// DueCheckInterval is how often a scheduler looks for messages, and also how far it looks ahead.
const (
	dueCheckSeconds  = 1
	DueCheckInterval = dueCheckSeconds * time.Second
)

// DelayedTable runs the SQL for the table in which messages wait until they're due.
//
// A due time comes from the clock of the instance that publishes, but any instance may have to act
// on it, so the table's times follow the database's clock. An INSERT converts the due time by
// adding the difference between the two clocks. It rounds that difference to whole seconds, or the
// varying latency of statements would shuffle messages that are due at the same time. It then adds
// half a second, so that the rounding can't make a message early. The conversion relies on the time
// that the INSERT sees, so a long wait for a table lock can add to the delay.
//
// Delay.DueAt has already added a second, so the stored due_at is 1.5 seconds later than the time
// in the metadata (1 second on SQLite).
//
// Messages move in order of their due second and then their ID, but that order has exceptions. A
// message that's already due skips this table, so it can overtake overdue ones. A message that
// commits after its due time follows those that have moved in the meantime. And if the clocks
// differ or an INSERT is slow, messages with the same due time can end up in different seconds.
type DelayedTable interface {
	// TableName returns the schema-qualified name of the table.
	TableName() string

	// Insert stores messages in the caller's transaction and returns that transaction's location.
	Insert(ctx context.Context, tx any, messages []EncodedMessage) (Location, error)

	// InsertInOwnTx stores messages in a transaction from [Dialect.Transact].
	InsertInOwnTx(ctx context.Context, conn *sql.Conn, messages []EncodedMessage) error

	// DryRun checks at startup that messages can be stored and moved, without committing anything.
	// It may call store with a [*sql.Tx] in which to store a delayed test message.
	DryRun(ctx context.Context, store DryRunStep) error

	// Peek reports whether List may find any messages. It uses a single query and needs no
	// transaction.
	Peek(ctx context.Context, conn *sql.Conn) (bool, error)

	// Lock keeps other instances from moving messages until the transaction ends.
	Lock(ctx context.Context, q Querier) error

	// List returns up to limit messages that will be due within [DueCheckInterval], earliest first.
	List(ctx context.Context, q Querier, limit int) ([]DelayedEntry, error)

	// Move moves the messages with the given IDs to the end of the outbox, earliest first.
	Move(ctx context.Context, q Querier, ids []int64) (OffsetRange, error)
}

// DelayedEntry describes a delayed message without keeping its contents in memory.
type DelayedEntry struct {
	ID int64

	// Size is the length of the message's envelope in bytes.
	Size int

	// dueAt and listedAt are Unix times in microseconds, on the database's clock.
	dueAt    int64
	listedAt int64
}

// TimeLeft returns how long the message still had to wait when it was listed.
func (e DelayedEntry) TimeLeft() time.Duration {
	return time.Duration(max(e.dueAt-e.listedAt, 0)) * time.Microsecond
}

// ComesAfter compares messages in the order of [DelayedTable.List].
func (e DelayedEntry) ComesAfter(other DelayedEntry) bool {
	if e.dueAt == other.dueAt {
		return e.ID > other.ID
	}
	return e.dueAt > other.dueAt
}

// queryDelayedEntries runs a query that selects the fields of a [DelayedEntry], in order.
func queryDelayedEntries(ctx context.Context, q Querier, query string, args ...any) ([]DelayedEntry, error) {
	scan := func(rows *sql.Rows, e *DelayedEntry) error {
		return rows.Scan(&e.ID, &e.Size, &e.dueAt, &e.listedAt)
	}
	return tables.QueryAll(ctx, q, scan, query, args...)
}

// DelayedRows returns the SQL that follows FROM to select the messages with the given IDs.
func DelayedRows(table DelayedTable, ids []int64) string {
	return table.TableName() + " where id in (" + joinInts(ids) + ")"
}
