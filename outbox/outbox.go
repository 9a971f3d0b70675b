package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Outbox is a [message.Publisher] that stores messages but doesn't forward them. Most services should use a [Publisher]
// instead. Publish through an Outbox only if:
//
//   - The process has no connection to the broker.
//   - You want publishing without a transaction to fail, rather than go straight to the broker.
//
// Messages stay in the table until a Publisher with the same options forwards them, from this process or another. An
// Outbox is safe for concurrent use.
type Outbox struct {
	db      *sql.DB
	dialect dialect
	// table includes the schema.
	table string
	place atomic.Pointer[place]
	// home is the place at the time of New.
	home    place
	checked *sync.Map
	// key is nil if all messages have one order.
	key *func(topic string, msg *message.Message) string
	// logger is nil for the default.
	logger watermill.LoggerAdapter
}

var _ message.Publisher = (*Outbox)(nil)

// dialect holds the differences between PostgreSQL, MySQL and SQLite.
type dialect interface {
	// insert stores messages in a transaction of the user, and returns where that is.
	insert(ctx context.Context, tx any, envelopes [][]byte) (place, error)
	locate(ctx context.Context, on querier) (place, error)
	// rehearse tries the other statements, because the database checks some privileges only then.
	rehearse(ctx context.Context, tx *sql.Tx) error

	// begin, commit and rollback are for transactions of the outbox itself. They work whatever handlers have left in the session.
	begin(ctx context.Context, conn *sql.Conn) error
	commit(ctx context.Context, conn *sql.Conn) error
	rollback(ctx context.Context, conn *sql.Conn) error

	// peek reports whether messages wait. It works outside of a transaction, and needs one statement.
	peek(ctx context.Context, conn *sql.Conn) (hasMessages bool, err error)
	// first returns the offset of the first message.
	first(ctx context.Context, on querier) (sql.NullInt64, error)
	// take leases the next batch and returns its messages, or none if another instance has the lease.
	take(ctx context.Context, on querier) ([]stored, error)
	// setLease makes the lease on the batch that begins with first expire after d.
	setLease(ctx context.Context, on querier, first int64, d time.Duration) error
	// delete deletes messages, beginning with the first one of the batch, and releases the lease.
	delete(ctx context.Context, on querier, published []rowID) error
	backlog(ctx context.Context, on querier) (messages int, seconds float64, err error)

	// hold takes or renews the lease for an instance with keys, and reports whether that has it.
	hold(ctx context.Context, on querier, owner int64) (bool, error)
	release(ctx context.Context, on querier, owner int64) error
	// last returns the offset of the last message, or zero.
	last(ctx context.Context, on querier) (int64, error)
	// list returns up to limit messages with offsets above after, up to last, in order.
	list(ctx context.Context, on querier, after, last int64, limit int) ([]entry, error)
	// load returns those of the messages that still exist, in order.
	load(ctx context.Context, on querier, offsets []int64) ([]stored, error)
}

// kindOf returns the kind of database behind a pool. The versions of MySQL and MariaDB begin with a number, and SQLite has a function
// of another name.
func kindOf(ctx context.Context, db *sql.DB) (tables.Dialect, error) {
	var version string
	err := db.QueryRowContext(ctx, "select version()").Scan(&version)
	switch {
	case err == nil && version != "" && version[0] <= '9':
		return tables.MySQL{}, nil
	case err == nil:
		return tables.PostgreSQL{}, nil
	case tables.UntilFree(ctx, func() error { return db.QueryRowContext(ctx, "select sqlite_version()").Scan(&version) }) == nil:
		return tables.SQLite{}, nil
	}
	return nil, err
}

// Migrate creates or upgrades the outbox table. [OpenPublisher] calls it for you. It's safe to call on every startup,
// from any number of instances.
//
// Once the table exists, the database role doesn't need permission to create or alter tables. Migrate just logs any
// upgrade it isn't allowed to apply. On MySQL and MariaDB, it also [postpones an optional upgrade] while the table is
// busy.
//
// [postpones an optional upgrade]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/outbox.md#mysql-and-mariadb
func Migrate(ctx context.Context, db *sql.DB, opts ...Option) error {
	ctx = outsideHandler(ctx)
	c, err := newConfig(opts)
	if err != nil {
		return fmt.Errorf("outbox: Migrate: %w", err)
	}
	kind, err := kindOf(ctx, db)
	if err == nil {
		migrate := tables.Choose(kind, migratePostgreSQL, migrateMySQL, migrateSQLite)
		err = migrate(ctx, db, c)
	}
	if err != nil {
		return fmt.Errorf("outbox: Migrate: %w", err)
	}
	return nil
}

// New returns an [Outbox], which only stores messages. Most programs should call [OpenPublisher] instead. See
// [NewPublisher] for the arguments and startup checks.
func New(ctx context.Context, db *sql.DB, opts ...Option) (*Outbox, error) {
	ctx = outsideHandler(ctx)
	c, err := newConfig(opts)
	if err != nil {
		return nil, fmt.Errorf("outbox: New: %w", err)
	}
	o := &Outbox{checked: new(sync.Map), db: db, key: c.key, logger: c.logger}
	kind, err := kindOf(ctx, db)
	if err == nil {
		open := tables.Choose(kind, openPostgreSQL, openMySQL, openSQLite)
		o.dialect, o.table, err = open(ctx, db, c)
	}
	if err != nil {
		return nil, fmt.Errorf("outbox: New: %w", err)
	}
	if err := o.rehearse(ctx); err != nil {
		// A server that is read-only during a failover needs no change of the setup.
		if ctx.Err() != nil || sqlstate.Fault(err) == idempotency.FaultDatabase {
			return nil, fmt.Errorf("outbox: New: %w", err)
		}
		return nil, fmt.Errorf("outbox: New: %w: %w", idempotency.ErrSetup, err)
	}
	o.home = *o.place.Load()
	return o, nil
}

// rehearse stores a message and rolls back, except on SQLite.
func (o *Outbox) rehearse(ctx context.Context) error {
	options := &sql.TxOptions{Isolation: sql.LevelReadCommitted}
	var highest int64
	switch d := o.dialect.(type) {
	case *sqlite:
		return d.check(ctx, o.locate)
	case *vitess:
		// The level would stay in the session. All vindexes accept this key.
		options, ctx = nil, OnShard(ctx, "0")
	case postgreSQL, unleased:
		// Only a sequence of PostgreSQL can be behind its table. The read stays outside of the transaction, because a transaction
		// that reads and then writes can deadlock with the migration of another instance.
		var err error
		if highest, err = o.dialect.last(ctx, o.db); err != nil {
			return err
		}
	}
	tx, err := o.db.BeginTx(ctx, options)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	if err := o.locate(ctx, tx); err != nil {
		return err
	}
	if err := o.Publish("rehearsal", message.NewMessageWithContext(InTx(ctx, tx), "", nil)); err != nil {
		return err
	}
	if highest > 0 {
		if after, err := o.dialect.last(ctx, tx); err == nil && after == highest {
			logs.To(o.logger).ErrorContext(ctx, "idempotency: outbox has a sequence that is behind, so new messages overtake those that wait; "+
				"raise it above the highest number with setval", "table", o.table, "highest_number", highest)
		}
	}
	return o.dialect.rehearse(ctx, tx)
}

// Backlog returns the number of messages waiting to be forwarded and the age of the oldest. A growing age means that no
// instance is forwarding or the broker isn't accepting a message. You don't need Backlog for monitoring, since packages
// operator and metrics already report both values.
func (o *Outbox) Backlog(ctx context.Context) (messages int, age time.Duration, err error) {
	ctx = outsideHandler(ctx)
	var seconds float64
	err = o.inTx(ctx, func(conn *sql.Conn) error {
		messages, seconds, err = o.dialect.backlog(ctx, conn)
		return err
	})
	if err != nil {
		return 0, 0, fmt.Errorf("outbox: Backlog: %w", err)
	}
	return messages, time.Duration(seconds * float64(time.Second)), nil
}
