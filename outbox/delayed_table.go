package outbox

import (
	"context"
	"database/sql"
	"time"
)

// dueCheckInterval is how often a scheduler looks for messages, and also how far it looks ahead.
const (
	dueCheckSeconds  = 1
	dueCheckInterval = dueCheckSeconds * time.Second
)

// delayedTable runs the SQL for the table in which messages wait until they're due.
//
// A due time comes from the clock of the instance that publishes, but any instance may have to act
// on it, so the table's times follow the database's clock. An INSERT converts the due time by
// adding the difference between the two clocks. It rounds that difference to whole seconds, or the
// varying latency of statements would shuffle messages that are due at the same time. It then adds
// half a second, so that the rounding can't make a message early. The conversion relies on the time
// that the INSERT sees, so a long wait for a table lock can add to the delay.
//
// Messages move in order of their due second and then their ID, but that order has exceptions. A
// message that's already due skips this table, so it can overtake overdue ones. A message that
// commits after its due time follows those that have moved in the meantime. And if the clocks
// differ or an INSERT is slow, messages with the same due time can end up in different seconds.
type delayedTable interface {
	// tableName returns the schema-qualified name of the table.
	tableName() string

	// insert stores messages in the caller's transaction and returns that transaction's location.
	insert(ctx context.Context, tx any, messages []encodedMessage) (location, error)

	// insertInOwnTx stores messages in a transaction from [dialect.transact].
	insertInOwnTx(ctx context.Context, conn *sql.Conn, messages []encodedMessage) error

	// dryRun checks at startup that messages can be stored and moved, without committing anything.
	// It may call store with a [*sql.Tx] in which to store a delayed test message.
	dryRun(ctx context.Context, store dryRunStep) error

	// peek reports whether list may find any messages. It uses a single query and needs no
	// transaction.
	peek(ctx context.Context, conn *sql.Conn) (bool, error)

	// lock keeps other instances from moving messages until the transaction ends.
	lock(ctx context.Context, q querier) error

	// list returns up to limit messages that will be due within [dueCheckInterval], earliest first.
	list(ctx context.Context, q querier, limit int) ([]delayedEntry, error)

	// move moves the messages with the given IDs to the end of the outbox, earliest first.
	move(ctx context.Context, q querier, ids []int64) (offsetRange, error)
}

// delayedEntry describes a delayed message without keeping its contents in memory.
type delayedEntry struct {
	id int64

	// size is the length of the message's envelope in bytes.
	size int

	// dueAt and listedAt are Unix times in microseconds, on the database's clock.
	dueAt    int64
	listedAt int64
}

// timeLeft returns how long the message still had to wait when it was listed.
func (e delayedEntry) timeLeft() time.Duration {
	return time.Duration(max(e.dueAt-e.listedAt, 0)) * time.Microsecond
}

// comesAfter compares messages in the order of [delayedTable.list].
func (e delayedEntry) comesAfter(other delayedEntry) bool {
	if e.dueAt == other.dueAt {
		return e.id > other.id
	}
	return e.dueAt > other.dueAt
}

// queryDelayedEntries runs a query that selects the fields of a [delayedEntry], in order.
func queryDelayedEntries(ctx context.Context, q querier, query string, args ...any) ([]delayedEntry, error) {
	scan := func(rows *sql.Rows, e *delayedEntry) error {
		return rows.Scan(&e.id, &e.size, &e.dueAt, &e.listedAt)
	}
	return queryAll(ctx, q, scan, query, args...)
}

// delayedRows returns the SQL that follows FROM to select the messages with the given IDs.
func delayedRows(table delayedTable, ids []int64) string {
	return table.tableName() + " where id in (" + joinInts(ids) + ")"
}
