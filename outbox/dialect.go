package outbox

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// txPollInterval is how often an idle forwarder polls in a transaction instead of peeking. A
	// peek could return stale results forever, for example on a connection that the service has
	// returned to the pool with a transaction still open.
	txPollInterval = 10 * time.Second

	// leaseDuration is how long other instances wait for one that has crashed or whose publisher
	// hangs.
	leaseDuration = 10 * time.Second
)

// These limits apply to each batch, whose messages are all in memory at once. A message larger than
// maxBatchBytes gets a batch to itself.
const (
	maxBatchMessages = 100
	maxBatchBytes    = 8 << 20
)

// dialect runs the outbox's SQL on one kind of database.
//
// Messages are ordered by their offset, the auto-incrementing number that each row gets when it's
// inserted. The logs and the CLI call it the message's number.
type dialect interface {
	leaseDialect

	// tableName returns the schema-qualified name of the outbox table.
	tableName() string

	// openDelayed finds the table for [WithDelays].
	openDelayed(ctx context.Context, cfg tableConfig) (delayedTable, error)

	// insert stores encoded messages in the caller's transaction and returns that transaction's
	// location.
	insert(ctx context.Context, tx any, envelopes [][]byte) (location, error)

	// locate returns the server and database that q is connected to.
	locate(ctx context.Context, q querier) (location, error)

	// dryRun checks at startup that messages can be stored and forwarded, without committing
	// anything. It calls locate to record the outbox's location for the first time. It may then call
	// store with a [*sql.Tx] in which to store a test message.
	dryRun(ctx context.Context, locate, store dryRunStep) error

	// transact runs fn in a short transaction on the outbox's own pool. On SQLite, fn may be called
	// more than once.
	transact(ctx context.Context, fn func(conn *sql.Conn) error) error

	// peekConn returns a connection for a peek, which the caller must close.
	peekConn(ctx context.Context) (*sql.Conn, error)

	// peek reports whether any messages are waiting. It uses a single query and needs no
	// transaction.
	peek(ctx context.Context, conn *sql.Conn) (bool, error)

	// firstOffset returns the lowest offset, or NULL if the table is empty.
	firstOffset(ctx context.Context, q querier) (sql.NullInt64, error)

	// lastOffset returns the highest offset, or zero if the table is empty.
	lastOffset(ctx context.Context, q querier) (int64, error)

	// list returns the IDs and sizes of up to limit messages in the range (after, last], in
	// order. If it returns a message, it also returns that transaction's earlier ones in the range.
	list(ctx context.Context, q querier, after, last int64, limit int) ([]entry, error)

	// load returns the messages with the given offsets, in order, omitting any that no longer
	// exist.
	load(ctx context.Context, q querier, offsets []int64) ([]storedMessage, error)

	// delete deletes published messages, of which there must be at least one. If they're the start
	// of a batch from takeBatch, it also releases the batch's lease.
	delete(ctx context.Context, q querier, published []rowID) error

	// backlog measures the messages that are waiting.
	backlog(ctx context.Context, q querier) (backlogStats, error)

	// failureWriter returns the writer that saves why a message can't be published.
	failureWriter() outboxes.FailureWriter

	// failureSession runs that writer's statements in a transaction from transact.
	failureSession(conn *sql.Conn) outboxes.Session
}

// leaseDialect manages the lease, which lets only one instance forward the table at a time.
//
// A [sequentialForwarder] takes the lease for one batch and identifies it by the batch's first
// offset. A [keyedForwarder] holds the lease under an owner ID for as long as it has work. Both
// compete for the same lease, so they can run side by side.
type leaseDialect interface {
	// takeBatch leases the next batch and returns its messages. It returns no messages if another
	// instance has the lease.
	takeBatch(ctx context.Context, q querier) ([]storedMessage, error)

	// setLeaseExpiry makes the lease on the batch that starts at firstOffset expire after ttl. A
	// ttl of zero releases the lease.
	setLeaseExpiry(ctx context.Context, q querier, firstOffset int64, ttl time.Duration) error

	// acquireOrRenewLease takes or renews the lease for owner, and returns a range that covers the
	// waiting messages and ends at the last one. It takes no lease and returns an empty range if
	// another instance has the lease, or if there are no messages.
	acquireOrRenewLease(ctx context.Context, q querier, owner int64) (offsetRange, error)

	// releaseLease releases the lease if owner has it. On MySQL and SQLite, owner may also be a
	// batch's first offset.
	releaseLease(ctx context.Context, q querier, owner int64) error
}

// noOwner is an ID that never holds the lease, since offsets are positive and owner IDs are
// negative.
const noOwner = 0

// nextBatchOffsets returns the offsets of the messages in the next batch, ignoring any above
// maxOffset.
func nextBatchOffsets(ctx context.Context, d dialect, q querier, maxOffset int64) ([]int64, error) {
	entries, err := d.list(ctx, q, 0, maxOffset, maxBatchMessages)
	if err != nil {
		return nil, err
	}
	return offsetsOf(entriesWithin(entries, maxBatchMessages, maxBatchBytes)), nil
}

// offsetsUpToLast returns the range of all offsets up to the table's last message.
func offsetsUpToLast(ctx context.Context, d dialect, q querier) (offsetRange, error) {
	last, err := d.lastOffset(ctx, q)
	if err != nil || last == 0 {
		return offsetRange{}, err
	}

	waiting := allOffsets()
	waiting.last.Int64 = last
	return waiting, nil
}
