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

// Publisher is a drop-in replacement for your broker's publisher. If a message's context carries a transaction, the
// message is stored in the outbox and sent after the commit. All other messages go straight to the broker.
//
// You can share one Publisher between a router, a CQRS bus and a PoisonQueue. It's safe for concurrent use.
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

// OpenPublisher creates or upgrades the outbox table and returns a [Publisher] that wraps broker. It's equivalent to
// calling [Migrate] and then [NewPublisher]. Call [Publisher.Start] to begin forwarding, and [Publisher.Shutdown]
// before the process exits.
func OpenPublisher(ctx context.Context, db *sql.DB, broker message.Publisher, opts ...Option) (*Publisher, error) {
	if err := Migrate(ctx, db, opts...); err != nil {
		return nil, err
	}
	return NewPublisher(ctx, db, broker, opts...)
}

// NewPublisher returns a [Publisher] that wraps broker. Use it instead of [OpenPublisher] if your migration tool
// creates the outbox table. On every instance, call [Publisher.Start] to begin forwarding, and [Publisher.Shutdown]
// before the process exits.
//
// db is a PostgreSQL, MySQL, MariaDB or SQLite pool, which the outbox never closes. To use a pgx pool, convert it with
// stdlib.OpenDBFromPool. The database role needs SELECT, INSERT, UPDATE and DELETE on the table.
//
// To catch problems such as a missing table at startup, NewPublisher stores a test message and rolls it back. Setup
// errors wrap [idempotency.ErrSetup]. On SQLite, it checks that the database is writable instead, to avoid waiting for
// a running handler's write lock.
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

// Start forwards stored messages to the broker in the background, until ctx is canceled or you call
// [Publisher.Shutdown]. Pass the same context you give router.Run. Call Start on every instance: only one forwards at a
// time, and another takes over within 10 seconds if it crashes.
//
// Forwarding waits until router is running, because GoChannel drops messages that have no subscriber. If you add
// handlers after router.Run, call Start after RunHandlers. If the process has no router, pass nil.
//
// Messages go out one at a time and in order, unless you set [WithKey]. Failures are retried every second, so a message
// that the broker always rejects blocks later ones until you discard it.
//
// The outbox deletes a message once the broker's publisher returns nil, so that publisher must wait until the broker
// has stored the message:
//
//   - On RabbitMQ, use amqpmessage.NewPublisher. List any topics that may have no subscriber in
//     amqpmessage.AllowUnrouted.
//   - On Kafka, set RequiredAcks to WaitForAll, and set min.insync.replicas to 2 on each topic.
//
// See the [outbox reference] for ordering, polling and failover.
//
// [outbox reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/outbox.md#forwarding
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

// Publish stores each message in the outbox or sends it straight to the broker, depending on the message's context:
//
//   - If the context comes from a protected handler or [InTx], the message is stored in that transaction and forwarded
//     after the commit. Publish returns an error if the insert fails or the transaction has already ended.
//   - Any other message is sent immediately, possibly ahead of stored ones. That includes messages a handler returns,
//     dead letters, and messages published from [idempotency.AfterCommit].
//
// A CQRS bus sets the message's context for you. If you build a message yourself, pass the handler's context to
// SetContext, or the message will go out before the commit and stay published even if the handler rolls back.
//
// A stored message needs a nonempty topic and UTF-8 metadata. Its context isn't stored, so put anything the broker's
// marshaler needs in the metadata. The outbox doesn't schedule messages: on Kafka and RabbitMQ, a message with
// Watermill's delay metadata is delivered immediately.
//
// Always return Publish's error from your handler. See the [outbox reference] for errors, size limits and sharding.
//
// [outbox reference]: https://github.com/watermill-idempotency/idempotency/blob/main/docs/reference/outbox.md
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

// Close does nothing, because a router can close its publishers while handlers are still running. Call
// [Publisher.Shutdown] instead.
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
