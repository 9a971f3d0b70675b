// Package lostworktest checks, with both stores, that an event doesn't commit without work that its
// handler has lost, and that no AfterCommit callback runs for work that was rolled back. It also
// checks that the work of a goroutine that outlives its handler is done once.
package lostworktest

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// Run runs each scenario with those of the drivers that it concerns.
func Run(t *testing.T, drivers dbtest.Drivers) {
	drivers.Run(t, dbtest.Scenarios{
		"EndAsSQL":             testEndAsSQL,
		"SwallowedErrors":      testSwallowedErrors,
		"RetriesLimitARefusal": func(t *testing.T, d dbtest.Driver) { d.Simulate(t, func(t *testing.T) { testRetries(t, d) }) },
		"RefusalInABatch":      testRefusalInABatch,
		"Callbacks":            testCallbacks,

		"LateWrites":             testLateWrites,
		"LateMessages":           testLateMessages,
		"WorkThatRacesTheCommit": testWorkThatRacesTheCommit,
		"TransactionAcrossTheReturn": func(t *testing.T, d dbtest.Driver) {
			d.Simulate(t, func(t *testing.T) { testTransactionAcrossTheReturn(t, d) })
		},
	})
	drivers.Only("PostgreSQL SQLite").Run(t, dbtest.Scenarios{"EndOfABody": testEndOfABody})
	drivers.Only("MySQL SQLite").Run(t, dbtest.Scenarios{"LockTimeout": testLockTimeout})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{"UsedUpSequence": testUsedUpSequence})
}

// withStatementRollback is the ID of the only subscriber that has that option.
const withStatementRollback = "with-statement-rollback"

// database is a store of either package. Tests look at its tables through the embedded one.
type database struct {
	dbtest.Subject
	store idempotency.Store

	// db is the store's DB.
	db any
}

func open(t *testing.T, d dbtest.Driver) database {
	s := d.Open(t)
	if d == dbtest.PGXPool {
		store := s.OpenPgxStore(t, pgtest.Config(t, 4), postgres.WithStatementRollback(withStatementRollback))
		return database{Subject: s, store: store, db: store.DB()}
	}

	// Without WAL, a read in the background makes COMMIT fail, and the handler runs again.
	if d.Is("SQLite") {
		s.Exec(t, "pragma journal_mode = wal")
	}
	s.Backend = s.With(t, sqlstore.WithStatementRollback(withStatementRollback))
	return database{Subject: s, store: s.Store, db: s.DB()}
}

// middleware belongs to a new subscriber without retries, unless opts say otherwise.
func (db database) middleware(t *testing.T, opts ...idempotency.Option) *idempotency.Middleware {
	defaults := []idempotency.Option{
		idempotency.WithSubscriberPrefix(""),
		idempotency.WithSubscriberID(rand.Text()), idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}),
	}
	idem, err := idempotency.New(db.store, append(defaults, opts...)...)
	require.NoError(t, err)
	return idem
}

// deliver delivers event 1 to a handler that always returns nil.
func (db database) deliver(t *testing.T, idem *idempotency.Middleware, run func(h handle)) error {
	_, err := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		run(handle{t: t, ctx: msg.Context(), on: db.db})
		return nil, nil
	})(message.NewMessageWithContext(t.Context(), "1", nil))
	return err
}

// deliverBatch delivers events as one batch to a handler that always returns nil, and returns the
// IDs of those that were acked.
func (db database) deliverBatch(t *testing.T, run func(msgs []*message.Message), eventIDs ...string) (acked []string) {
	messages := make(subscriber, len(eventIDs))
	router := message.NewDefaultRouter(nil)
	db.middleware(t).Install(router)
	idempotency.AddBatchHandler(router, "ship", "orders", messages, func(msgs []*message.Message) error {
		run(msgs)
		return nil
	})

	ended := make(chan error, 1)
	go func() { ended <- router.Run(context.Background()) }()
	defer func() { require.NoError(t, errors.Join(router.Close(), <-ended)) }()
	await.Receive(t, router.Running())

	ctx := batch.WithProbe(t.Context(), &batch.Probe{Size: len(eventIDs)})
	var sent []*message.Message
	for i, eventID := range eventIDs {
		sent = append(sent, message.NewMessageWithContext(ctx, eventID, nil))
		messages <- sent[i]
	}

	patience, cancel := context.WithTimeout(t.Context(), await.Patience)
	defer cancel()
	for _, msg := range sent {
		select {
		case <-msg.Acked():
			acked = append(acked, msg.UUID)
		case <-msg.Nacked():
		case <-patience.Done():
			require.Fail(t, "the message is held", msg.UUID)
		}
	}
	return acked
}

// takeEffects returns and deletes the committed effects.
func (db database) takeEffects(t *testing.T) (names []string) {
	effects, err := db.Effects(t.Context())
	require.NoError(t, err)
	db.Exec(t, "delete from effect")

	for name, count := range effects {
		names = append(names, slices.Repeat([]string{name}, count)...)
	}
	return names
}

// subscriber is a [message.Subscriber] that keeps its messages' contexts.
type subscriber chan *message.Message

func (s subscriber) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	context.AfterFunc(ctx, func() { close(s) })
	return s, nil
}

func (subscriber) Close() error { return nil }

// handle is a handler's view of the store's DB or of a transaction, in pgx or database/sql.
type handle struct {
	t   *testing.T
	ctx context.Context
	on  any
}

func (h handle) try(text string, args ...any) error {
	switch on := h.on.(type) {
	case *postgres.DB:
		return dbtest.ErrorOf(on.Exec(h.ctx, text, args...))
	case pgx.Tx:
		return dbtest.ErrorOf(on.Exec(h.ctx, text, args...))
	case *sql.DB:
		return dbtest.ErrorOf(on.ExecContext(h.ctx, text, args...))
	case *sql.Conn:
		return dbtest.ErrorOf(on.ExecContext(h.ctx, text, args...))
	default:
		return dbtest.ErrorOf(on.(*sql.Tx).ExecContext(h.ctx, text, args...))
	}
}

func (h handle) exec(text string) { require.NoError(h.t, h.try(text), text) }

// query runs a statement as a query in a transaction, and ignores its rows.
func (h handle) query(text string) {
	var err error
	if tx, ok := h.on.(pgx.Tx); ok {
		err = tx.QueryRow(h.ctx, text).Scan()
	} else {
		err = h.on.(*sql.Tx).QueryRowContext(h.ctx, text).Scan()
	}
	require.ErrorIs(h.t, err, sql.ErrNoRows, text)
}

func (h handle) sendBatch(texts ...string) {
	statements := &pgx.Batch{}
	for _, text := range texts {
		statements.Queue(text)
	}
	require.NoError(h.t, h.on.(pgx.Tx).SendBatch(h.ctx, statements).Close())
}

func (h handle) write(effect string) { h.exec("insert into effect values ('" + effect + "')") }

// eventTx returns the transaction that the middleware gives to handlers.
func (h handle) eventTx() handle {
	var err error
	h.on, err = idempotency.TxFromContext[any](h.ctx)
	require.NoError(h.t, err)
	return h
}

// begin begins a transaction on the store's DB, or a nested one in a pgx.Tx.
func (h handle) begin() handle { return h.beginTx(false) }

func (h handle) beginReadOnly() handle { return h.beginTx(true) }

func (h handle) beginTx(isReadOnly bool) handle {
	var err error
	switch on := h.on.(type) {
	case *postgres.DB:
		var options pgx.TxOptions
		if isReadOnly {
			options.AccessMode = pgx.ReadOnly
		}
		h.on, err = on.BeginTx(h.ctx, options)
	case pgx.Tx:
		h.on, err = on.Begin(h.ctx)
	default:
		h.on, err = on.(*sql.DB).BeginTx(h.ctx, &sql.TxOptions{ReadOnly: isReadOnly})
	}
	require.NoError(h.t, err)
	return h
}

// commit and rollback swallow their errors.
func (h handle) commit() {
	if tx, ok := h.on.(pgx.Tx); ok {
		_ = tx.Commit(h.ctx)
		return
	}
	_ = h.on.(*sql.Tx).Commit()
}

func (h handle) rollback() {
	if tx, ok := h.on.(pgx.Tx); ok {
		_ = tx.Rollback(h.ctx)
		return
	}
	_ = h.on.(*sql.Tx).Rollback()
}

// hasPgxStore reports whether the store is that of package postgres.
func (db database) hasPgxStore() bool { return db.Is("pgxpool") }
