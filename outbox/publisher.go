package outbox

import (
	"context"
	"database/sql"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
)

// Publisher replaces the broker's publisher in a whole service, as the DB of a store replaces its pool. A message with the context of
// a transaction goes through the outbox, so it leaves only after the commit. All other messages go straight to the broker.
//
// It works as the publisher of a router, a CQRS bus and a PoisonQueue, and is safe for concurrent use.
type Publisher struct {
	box    *Outbox
	broker message.Publisher
	safety safety

	// stopped ends at Shutdown.
	stopped    context.Context //nolint:containedctx // It links Shutdown to the contexts of Start.
	stop       context.CancelFunc
	forwarding sync.WaitGroup
	finishing  sync.Once
	// mayFinish is nil before Start. It reports whether Shutdown may forward what is left.
	mayFinish atomic.Pointer[func() bool]
	// idleSince is nil while the publisher forwards, and after it has logged that it does not.
	idleSince atomic.Pointer[time.Time]
}

var _ message.Publisher = (*Publisher)(nil)

// OpenPublisher creates the table of the outbox or brings it up to date, and returns a replacement for the broker's publisher. It calls
// [Migrate] and [NewPublisher], whose comments have the details.
func OpenPublisher(ctx context.Context, db *sql.DB, broker message.Publisher, opts ...Option) (*Publisher, error) {
	if err := Migrate(ctx, db, opts...); err != nil {
		return nil, err
	}
	return NewPublisher(ctx, db, broker, opts...)
}

// NewPublisher returns a replacement for the broker's publisher. Use it in place of [OpenPublisher] if your migration tool creates the
// table. Call [Publisher.Start] in each instance of the service, and [Publisher.Shutdown] at its end.
//
// db is a pool on PostgreSQL, MySQL, MariaDB or SQLite. For a pgx pool, use stdlib.OpenDBFromPool. The outbox never closes db.
//
// The role needs to select, insert, update and delete. NewPublisher stores a message and rolls it back, so that a mistake shows at the
// start and not in a handler. The error then wraps [idempotency.ErrSetup], for example if the table is missing. On SQLite, it only
// checks that the database is writable, so that it need not wait for a handler.
func NewPublisher(ctx context.Context, db *sql.DB, broker message.Publisher, opts ...Option) (*Publisher, error) {
	switch broker.(type) {
	case nil, *Outbox, *Publisher:
		return nil, fmt.Errorf("outbox: NewPublisher: %w: a %T reaches no broker; pass the broker's publisher", idempotency.ErrSetup, broker)
	}
	box, err := New(ctx, db, opts...)
	if err != nil {
		return nil, err
	}
	p := &Publisher{box: box, broker: broker, safety: safetyOf(broker)}
	p.stopped, p.stop = context.WithCancel(context.Background())
	p.noteIdle()
	return p, nil
}

// Start forwards the stored messages to the broker, and deletes them from the table. It works in the background, until ctx ends or you
// call [Publisher.Shutdown]. Pass the context of router.Run.
//
// Forwarding begins when the router is running, because GoChannel drops messages for which no handler has subscribed. If you add
// handlers after router.Run, call Start after RunHandlers. In a process without a router, pass nil. [Publisher.Shutdown] says how
// these arguments decide whether it forwards what is left.
//
// All messages of the outbox go to one publisher of a broker. For a second publisher, make a second outbox with [WithName].
//
// The outbox deletes each message for which that publisher returns nil. So it must return nil only after the broker has
// stored the message:
//
//   - On RabbitMQ, use amqpmessage.NewPublisher. For events that may have no subscriber, wrap it in amqpmessage.AllowUnrouted.
//   - On Kafka, set RequiredAcks to WaitForAll, and min.insync.replicas of the topics to 2.
//
// # Order and speed
//
// A message is forwarded after all messages of its outbox that were committed before it was published. So if two handlers
// change the same row and then publish, their messages are in the order of the changes.
//
// To keep that order, the outbox sends one message for each round trip to the broker, however many instances run. At 10 ms, that
// is fewer than 100 messages a second. [WithKey] is much faster, and its comment says which of the numbers below it changes.
//
// When the table is empty, the outbox looks for new messages every 200 ms, with one statement. Every 10 seconds, it uses a transaction
// instead, which replaces a broken session.
//
// In a quiet service, the commit of a handler ends that pause in its process. If the process commits messages more than
// five times a second, they wait for the next poll, because a group needs far fewer statements. So do those of [InTx] outside of
// handlers, and of other processes.
//
// # Outages and refused messages
//
// While the broker or the database is down, the outbox tries again every second. If that lasts for 10 seconds, it logs the reason.
// It logs again when the reason changes, and when the trouble is over.
//
// The same happens if the broker refuses one message, for example because it is too large. All topics of the outbox then wait
// behind that message, which the operator page and the metrics show. To let them continue, discard it on the page, or with the command
// "idempotency discard-outbox" of the log line. To need no person, wrap the publisher. The wrapper sends a message that can never
// succeed to a dead-letter topic, and returns nil.
//
// # Several instances
//
// One instance at a time forwards. It takes a lease, which is a note in the database that keeps other instances from publishing
// the same messages. The lease expires after 10 seconds, so another instance can take over:
//
//   - If the instance crashes, another continues within 10 seconds. It publishes up to 100 messages again, with the same UUIDs.
//   - If its publisher fails, the instance gives up the lease. After a failure, or a message that took a second or more, it
//     takes only messages that the other instances leave. So one bad connection to the broker does not slow down the outbox.
//   - If its publisher hangs, the instance gives up the lease after 10 seconds. If the call succeeds later, the message arrives
//     twice. If the publisher ignores its context, restart the instance after you discard that message.
//
// # Memory and transactions
//
// The outbox reads up to 100 messages or 8 MiB at a time, or one message that is larger. It has no transaction open while it waits
// for the broker.
//
// A transaction of your own that stays open for hours slows forwarding down, because the server cannot remove deleted rows
// meanwhile.
//
// # When ctx ends
//
// The outbox finishes the message that it is publishing. If that takes more than 4 seconds, it ends the message's context, and the
// message is published again later. The other messages stay in the table, for [Publisher.Shutdown] or another instance.
func (p *Publisher) Start(ctx context.Context, router *message.Router) {
	mayFinish := func() bool { return p.safety.allowsTheRest(ctx, router) }
	p.mayFinish.Store(&mayFinish)
	p.idleSince.Store(nil)
	p.forwarding.Go(func() {
		defer p.noteIdle()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer context.AfterFunc(p.stopped, cancel)() //nolint:contextcheck // Either context ends the forwarding.
		if router != nil {
			select {
			case <-router.Running():
			case <-ctx.Done():
				return
			}
		}
		p.box.newForwarder(p.broker, nil, grace-cleanupTime).forward(outsideHandler(ctx))
	})
}

// Publish sends each message on one of two ways, which its context decides:
//
//   - With the context of a protected handler, or with that of [InTx], Publish stores it in the transaction. If that fails, or the
//     transaction has ended, Publish returns an error. So work that rolls back is never published.
//   - Other messages go straight to the broker. That includes returned messages, dead letters, and those that a function of
//     [idempotency.AfterCommit] publishes.
//
// The two ways have no common order, so a message of an HTTP handler can overtake a stored one.
//
// A CQRS bus gives the message the context that you pass to it. If you make the message yourself, call its SetContext. If a protected
// handler publishes a message without its context, that message leaves before the commit. The middleware logs that once. To do it on
// purpose, use the broker's publisher.
//
// # Stored messages
//
// A message without a UUID gets one. Like the publisher of a broker, Publish works with a context that has ended. The insert then has
// 5 seconds.
//
// If the router has otel.Middleware, the stored message gets the trace of its context, unless its metadata has one.
//
// On MySQL and MariaDB, a stored message may take up to half of max_allowed_packet.
//
// The topic must not be empty, and the metadata must be UTF-8. A stored message loses its context, except for the delay of Watermill's
// delay.WithContext, which moves into its metadata. So put a decorator that reads the context around this publisher, and the values that
// the broker's marshaler needs into the metadata. The message does not pass the router's publisher decorators.
//
// # Errors
//
// Return the error from your handler. If the handler ignores it, the event still never commits in silence without the message:
//
//   - If the insert has failed, the attempt fails, as with [idempotency.MarkRollback].
//   - If Publish has refused the message itself, as for its size or encoding, the event commits. The middleware logs an error with
//     the event's ID. The same holds if the insert has failed in a transaction that the handler has begun on the plain pool.
//
// The middleware also logs an error if two messages of one event have the same topic and event ID, because a consumer takes only one.
// It does the same if a handler publishes its own event ID to its own topic, since the handler will never process that message.
//
// # Several databases
//
// With package shards, the transaction may belong to another database than the outbox. Publish then stores the messages in the
// transaction's database, so one bus can serve all shards if their schemas have the same name. Somebody must forward that
// database. If this process does not, Publish logs an error once. On MySQL, this check adds a round trip to each insert.
//
// There are two exceptions:
//
//   - If the transaction is in another database of the same MySQL server, Publish stores the messages in the outbox's own
//     database.
//   - If it is in a PostgreSQL database of another name whose outbox was never used, nobody would forward the messages. Publish
//     then fails with [idempotency.ErrSetup], and the middleware holds the event.
func (p *Publisher) Publish(topic string, messages ...*message.Message) error {
	var stored, direct []*message.Message
	for _, msg := range messages {
		if handlerctx.AwaitsCommit(msg.Context()) {
			stored = append(stored, msg)
		} else {
			direct = append(direct, msg)
		}
	}
	if len(stored) > 0 {
		// The service's code does not expect that the rollback of a repository's transaction undoes a message.
		ctx := handlertx.Beside(stored[0].Context())
		// The user's transaction middleware may have left its transaction in the message that has failed.
		if compat.IsDeadLetter(stored[0]) && !handlerctx.From(ctx).IsRunning() {
			if p.box.store(ctx, innermostTx, topic, stored) != nil {
				return p.broker.Publish(topic, messages...)
			}
		} else if err := p.box.publish(ctx, innermostTx, topic, stored); err != nil {
			return err
		}
		p.checkForwarding()
	}
	if len(direct) == 0 {
		return nil
	}
	unjoined.NoteMessage(handlerctx.NoMessageContext)
	return p.broker.Publish(topic, direct...)
}

// Close does nothing, because a router closes its publishers while handlers still run. Use [Publisher.Shutdown].
func (p *Publisher) Close() error { return nil }

// innermostTx passes over a transaction of [InTx] that an in-memory broker has left in the context of a handler.
func innermostTx(ctx context.Context) (any, error) {
	if handlerctx.HasScope(ctx, handlerctx.UserTx) {
		return txFrom(ctx)
	}
	return idempotency.TxFromContext[any](ctx)
}

// checkForwarding allows for the start and the end of a service. It raises no alert, because another process may forward the table.
func (p *Publisher) checkForwarding() {
	if since := p.idleSince.Load(); since != nil && time.Since(*since) > logAfter && p.idleSince.CompareAndSwap(since, nil) {
		logs.To(p.box.logger).Error("idempotency: publisher stores messages, but does not forward them; "+
			"call Start with the context of router.Run, and Shutdown only after Run has returned", "table", p.box.table)
	}
}

func (p *Publisher) noteIdle() {
	now := time.Now()
	p.idleSince.Store(&now)
}
