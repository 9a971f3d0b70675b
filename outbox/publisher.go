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

// OpenPublisher calls [Migrate] and [NewPublisher].
func OpenPublisher(ctx context.Context, db *sql.DB, broker message.Publisher, opts ...Option) (*Publisher, error) {
	if err := Migrate(ctx, db, opts...); err != nil {
		return nil, err
	}
	return NewPublisher(ctx, db, broker, opts...)
}

// NewPublisher returns a replacement for the broker's publisher, on the outbox that [New] finds in db. Call [Publisher.Start] in
// each instance of the service, and [Publisher.Shutdown] at its end.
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

// Start runs [Outbox.Forward] in the background, until ctx ends or you call [Publisher.Shutdown]. Pass the context of router.Run.
//
// Forwarding begins when the router is running, because GoChannel drops messages for which no handler has subscribed. If you add
// handlers after router.Run, call Start after RunHandlers. In a process without a router, pass nil. [Publisher.Shutdown] says how
// these arguments decide whether it forwards what is left.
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
//   - With the context of a handler that has the middleware, or with that of [InTx], [Outbox.Publish] stores it in the transaction.
//     If that fails, or the transaction has ended, Publish returns an error. So work that rolls back is never published. The comment
//     of that method says what happens if a handler ignores the error.
//   - Other messages go straight to the broker. That includes returned messages, dead letters, and those that a function of
//     [idempotency.AfterCommit] publishes.
//
// The two ways have no common order, so a message of an HTTP handler can overtake a stored one.
//
// If a handler with the middleware publishes a message without its context, that message leaves before the commit. The middleware
// logs that once. To do it on purpose, use the broker's publisher.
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
