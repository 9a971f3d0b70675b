package amqpmessage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// errReplayShares refuses a subscriber that has both handlers and a reader of dead letters.
var errReplayShares = fmt.Errorf("%w: closing the reader of dead letters would stop the handlers that share its "+
	"subscriber; call NewPubSub again to get a subscriber for the dead letters", fault.ErrSetup)

// perHandler is the subscriber of [NewPubSub]. It gives each protected handler a queue of its own,
// and reads all the queues over one connection.
//
// Don't rename this type. The middleware recognizes it by name as safe to unsubscribe in a pause.
type perHandler struct {
	config     Config
	connection *connection
	binding    contract.Binding

	// closing is canceled by Close, which stops every subscription.
	closing context.Context //nolint:containedctx // It spans the subscriber's lifetime, not a call.
	cancel  context.CancelFunc

	// subscriptions tracks the running subscriptions that Close has to wait for.
	subscriptions sync.WaitGroup

	// mu guards the fields below, and is held for the whole of Subscribe.
	mu sync.Mutex

	// running counts the subscriptions that need the connection.
	running int

	// owners has the subscriber ID that reads each queue.
	owners map[string]string

	readsDeadLetters bool
}

func newPerHandler(config Config, conn *connection) *perHandler {
	p := &perHandler{config: config, connection: conn, owners: map[string]string{}}
	p.closing, p.cancel = context.WithCancel(context.Background())
	return p
}

// Subscribe implements [message.Subscriber].
func (p *perHandler) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.closing.Err() != nil {
		return nil, errors.New("amqpmessage: the subscriber is closed")
	}

	subscribe := p.subscribeHandlerLocked
	if !contract.IsProtected(ctx) && strings.HasSuffix(topic, deadLetterSuffix) {
		subscribe = p.subscribeDeadLettersLocked
	}

	messages, err := subscribe(ctx, topic)
	if err != nil {
		p.disconnectIfIdleLocked()
		return nil, fmt.Errorf("amqpmessage: subscribe to %q: %w", topic, err)
	}
	return messages, nil
}

// Close implements [message.Subscriber]. Unacked messages go back to their queues, even if a
// handler is still processing them.
func (p *perHandler) Close() error {
	p.mu.Lock()
	p.cancel()
	p.mu.Unlock()

	p.subscriptions.Wait()
	return nil
}

func (p *perHandler) subscribeHandlerLocked(ctx context.Context, topic string) (<-chan *message.Message, error) {
	h, err := p.binding.Handler(ctx, "ParallelByKey")
	if err != nil {
		return nil, err
	}
	if p.readsDeadLetters {
		return nil, errReplayShares
	}

	t, err := newTopology(topic, p.queueName(topic, h.SubscriberID))
	if err != nil {
		return nil, err
	}
	if err := p.claimQueueLocked(t.queue, h.SubscriberID); err != nil {
		return nil, err
	}
	if err := p.admit(t, h); err != nil {
		return nil, err
	}

	arguments, err := t.declare(p.connection)
	if err != nil {
		return nil, err
	}

	limit := h.Limit(p, p.config.Concurrency)
	config := p.config.forQueue(t.queue, arguments)
	subscriber, err := ParallelByKey(config, cap(limit.Slots), contract.OrderFuncFrom(ctx), h.Logger)
	if err != nil {
		return nil, err
	}
	announceCapacity(ctx, limit.Owner, cap(limit.Slots))

	share := joinSlotPool(limit)
	return p.startLocked(ctx, subscriber, topic, func(ctx context.Context, sub *subscription) {
		sub.poolShare = share
		defer share.leave()

		// Until the router is running, another handler may still lack its queue, and would miss what
		// this one publishes. A startup that fails doesn't use up any deliveries this way, either.
		select {
		case <-h.Router.Running():
			sub.startAndRun(ctx)
		case <-ctx.Done():
		}
	}), nil
}

// subscribeDeadLettersLocked reads a handler's dead-letter queue, one message at a time.
func (p *perHandler) subscribeDeadLettersLocked(ctx context.Context, topic string) (<-chan *message.Message, error) {
	if len(p.owners) > 0 {
		return nil, errReplayShares
	}

	queue, err := findDeadLetterQueue(p.connection, topic)
	if err != nil {
		return nil, err
	}

	config := p.config.forQueue(queue, deadLetterArguments())
	subscriber, err := ParallelByKey(config, 1, contract.OrderFuncFrom(ctx), watermill.NewSlogLogger(nil))
	if err != nil {
		return nil, err
	}

	p.readsDeadLetters = true
	return p.startLocked(ctx, subscriber, topic, func(ctx context.Context, sub *subscription) {
		sub.startAndRun(ctx)
	}), nil
}

func (p *perHandler) queueName(topic, subscriberID string) string {
	return cmp.Or(p.config.Queues[subscriberID], topic+"_"+subscriberID)
}

// claimQueueLocked refuses a queue that another handler reads.
func (p *perHandler) claimQueueLocked(queue, subscriberID string) error {
	owner := cmp.Or(p.owners[queue], subscriberID)
	if owner != subscriberID {
		return fmt.Errorf("%w: %q and %q would share queue %q, so each would miss events; "+
			"give one of them another queue in Config.Queues", fault.ErrSetup, owner, subscriberID, queue)
	}

	p.owners[queue] = subscriberID
	return nil
}

// admit refuses to create a queue if the handler's events seem to be in another one.
func (p *perHandler) admit(t topology, h contract.Protected) error {
	if !slices.Contains(p.config.StartAfresh, h.SubscriberID) && t.isBypassed(p.connection) {
		return fmt.Errorf("%w: the new queue %q would get no events, because the topic has no exchange and its "+
			"producers seem to publish straight to queue %q; name that queue in Config.Queues, "+
			"or to go ahead anyway, add %q to Config.StartAfresh", fault.ErrSetup, t.queue, t.topic, h.SubscriberID)
	}

	return h.Admit(contract.Feed{
		Kind:        "queue",
		NameFor:     func(subscriberID string) string { return p.queueName(t.topic, subscriberID) },
		Exists:      func(queue string) (bool, error) { return queueExists(p.connection, queue) },
		HowToKeep:   "to keep the old queue, name it in Config.Queues",
		StartAfresh: p.config.StartAfresh,
	})
}

// startLocked calls run in the background, with a context that Close cancels too.
func (p *perHandler) startLocked(
	ctx context.Context,
	subscriber *Subscriber,
	topic string,
	run func(context.Context, *subscription),
) <-chan *message.Message {
	subscriber.connection = p.connection
	sub := newSubscription(subscriber, topic)

	p.running++
	p.subscriptions.Go(func() {
		// The router waits for the channel, so close it only after disconnecting.
		defer close(sub.messages)

		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stop := context.AfterFunc(p.closing, cancel) //nolint:contextcheck // Close stops every subscription.
		defer stop()

		run(ctx, sub)

		p.mu.Lock()
		defer p.mu.Unlock()
		p.running--
		p.disconnectIfIdleLocked()
	})
	return sub.messages
}

// disconnectIfIdleLocked closes the connection if no subscription needs it. The next one reconnects.
func (p *perHandler) disconnectIfIdleLocked() {
	if p.running == 0 {
		_ = p.connection.close() // RabbitMQ requeues whatever wasn't acked, even if this fails.
	}
}
