package idempotencytest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/memoutbox"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testhook"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// A [Broker] fails the test at any of these limits, instead of hanging.
const (
	// maxFailures counts the failed attempts and nacks of one message in one handler.
	maxFailures = 100

	// maxChainLength counts the deliveries since the broker last came to rest.
	maxChainLength = 10_000

	// ackTimeout leaves room for a simulated call that runs into its default timeout.
	ackTimeout = time.Minute

	// outboxTimeout is how long an outbox may hold messages without publishing any.
	outboxTimeout = 10 * time.Second
)

// outboxPollInterval is how often [Broker.Wait] looks at an outbox that has messages.
const outboxPollInterval = time.Millisecond

// Broker takes the place of your broker's publisher and subscriber in a unit test. It gives each
// message to every handler that subscribes to the topic, and records what your service publishes.
// It works with or without testing/synctest, and is safe for concurrent use.
//
// Handlers run one at a time: in the order of the messages, and for each message in the order of
// their subscriber IDs. A batch therefore has a single event, and a handler can't wait for another
// one's reply. The middleware retries without backoff, and a nacked message is redelivered at once.
// Only parked events keep their schedule, and their retries can run alongside other handlers.
//
// The test fails if a handler hasn't acked a message after a minute or 100 failed attempts. A
// message that's parked or dead-lettered counts as acked.
type Broker struct {
	stopHook

	tb    testing.TB
	store idempotency.Store

	// mu guards the remaining fields.
	mu        sync.Mutex
	readers   []reader
	published map[string][]*message.Message

	// queue holds the deliveries that haven't finished. A goroutine works on the first one for as
	// long as there is one, and closes drained when it's done.
	queue   []queued
	drained chan struct{}

	// activity counts the messages so far, and chainLength the deliveries since Wait last returned.
	activity    int
	chainLength int

	// err is the failure that the test hasn't been told about yet.
	err error
}

// The alias keeps the embedded field unexported.
type stopHook = testhook.Hook

// reader is a subscription to a [Broker].
type reader struct {
	subscription

	// subscriberID is empty if the router doesn't have Install.
	subscriberID string
}

// queued is one reader's copy of a message.
type queued struct {
	to  reader
	msg *message.Message
}

// NewBroker returns a [Broker] for a service that uses store. The broker only needs the store to see
// when its outboxes are empty. If your service has several brokers, use this one for all of them.
//
// If you pass the broker itself to outbox.Open, that publisher stops when the test ends.
func NewBroker(tb testing.TB, store idempotency.Store) *Broker {
	tb.Helper()

	b := &Broker{
		stopHook:  testhook.New(tb.Cleanup),
		tb:        tb,
		store:     store,
		published: make(map[string][]*message.Message),
	}

	tb.Cleanup(func() {
		if err := b.drain(); err != nil {
			tb.Errorf("idempotencytest: %v", err)
		}
	})
	return b
}

// Start runs router until the test ends, and returns once its handlers have subscribed. It fails the
// test if router.Run returns an error.
func (b *Broker) Start(router *message.Router) {
	b.tb.Helper()

	// The test's context ends before any cleanup, whereas Close shuts the router down in order.
	ctx, cancel := context.WithCancel(context.WithoutCancel(b.tb.Context()))
	b.tb.Cleanup(cancel)

	stopped := make(chan error, 1)
	go func() { stopped <- router.Run(ctx) }()

	select {
	case <-router.Running():
	case err := <-stopped:
		b.tb.Fatalf("idempotencytest: the router failed to start: %v", err)
	}

	b.tb.Cleanup(func() {
		if err := errors.Join(router.Close(), <-stopped); err != nil {
			b.tb.Errorf("idempotencytest: the router failed to stop: %v", err)
		}
	})
}

// Deliver sends messages to the topic's handlers, and calls [Broker.Wait] after each one. Pass a
// message twice to test a duplicate. Deliver fails the test if no handler subscribes to the topic.
func (b *Broker) Deliver(topic string, messages ...*message.Message) {
	b.tb.Helper()

	for _, msg := range messages {
		b.mu.Lock()
		hasReaders := b.enqueueLocked(topic, msg)
		b.mu.Unlock()

		if !hasReaders {
			b.tb.Fatalf("idempotencytest: no handler subscribes to topic %q (the subscribed topics are %q); "+
				"add the handler with this Broker as its subscriber, and call Start before Deliver", topic, b.topics())
		}
		b.Wait()
	}
}

// Wait returns once the outboxes are empty and all handlers have acked their messages, including the
// messages that they've published to each other. Call it after publishing from outside a handler, as
// from an HTTP endpoint.
//
// Wait doesn't wait for a delayed message or a parked event's retry. To test those, sleep inside
// synctest.Test before you call it.
func (b *Broker) Wait() {
	b.tb.Helper()

	if err := b.settle(); err != nil {
		b.tb.Fatalf("idempotencytest: %v", err)
	}
}

// Published returns the messages that have been published to topic, oldest first. It leaves out
// those passed to [Broker.Deliver].
func (b *Broker) Published(topic string) []*message.Message {
	b.mu.Lock()
	defer b.mu.Unlock()

	return copyMessages(b.published[topic])
}

// Publish implements [message.Publisher]. It doesn't wait for the topic's handlers.
func (b *Broker) Publish(topic string, messages ...*message.Message) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	for _, msg := range messages {
		b.published[topic] = append(b.published[topic], copyMessage(msg))
		b.enqueueLocked(topic, msg)
	}
	return nil
}

// Subscribe implements [message.Subscriber].
func (b *Broker) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	sub, out := newSubscription(ctx, topic)
	r := reader{subscription: sub}

	// Install reports any error itself.
	if host, _ := parked.FindHost(ctx); host != nil {
		r.subscriberID = host.SubscriberID
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	// A router subscribes its handlers in random order.
	b.readers = append(b.readers, r)
	slices.SortStableFunc(b.readers, func(x, y reader) int { return strings.Compare(x.subscriberID, y.subscriberID) })
	return out, nil
}

// Close implements [message.Publisher] and [message.Subscriber]. It has nothing to do, since each
// subscription ends with its context.
func (b *Broker) Close() error {
	return nil
}

// enqueueLocked schedules a message for each of the topic's readers, and reports whether it has any.
func (b *Broker) enqueueLocked(topic string, msg *message.Message) (hasReaders bool) {
	b.activity++

	for _, r := range b.readers {
		if r.topic != topic || r.ctx.Err() != nil {
			continue
		}

		hasReaders = true
		b.queue = append(b.queue, queued{to: r, msg: copyMessage(msg)})
		if len(b.queue) == 1 {
			b.drained = make(chan struct{})
			go b.work(b.queue[0])
		}
	}
	return hasReaders
}

// work delivers the queue's messages, starting with next. It drops the rest after a failure.
func (b *Broker) work(next queued) {
	for hasNext := true; hasNext; {
		next, hasNext = b.finish(next.deliver())
	}
}

// finish removes the first delivery from the queue, and returns the next one.
func (b *Broker) finish(err error) (next queued, hasNext bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	done := b.queue[0]
	b.queue = b.queue[1:]

	b.chainLength++
	if err == nil && b.chainLength > maxChainLength {
		err = fmt.Errorf("ends a chain of over %d deliveries; "+
			"look for handlers that publish to each other in a loop", maxChainLength)
	}
	if err != nil {
		b.err = errors.Join(b.err, fmt.Errorf("message %q for %s %w", done.msg.UUID, done.to, err))
		b.queue = nil
	}

	if len(b.queue) == 0 {
		close(b.drained)
		return queued{}, false
	}
	return b.queue[0], true
}

// settle waits until the queue and the outboxes are empty at the same time. An outbox publishes a
// message before deleting it, so a message that's on its way shows up in one of the two.
func (b *Broker) settle() error {
	idleSince := time.Now()

	for {
		before := b.messageCount()
		if err := b.drain(); err != nil {
			return err
		}

		waiting, err := b.countOutboxMessages()
		if err != nil {
			return fmt.Errorf("can't tell whether the outbox is empty: %w", err)
		}

		switch {
		case b.messageCount() != before:
			idleSince = time.Now()
		case waiting == 0:
			b.endChain()
			return nil
		case time.Since(idleSince) > outboxTimeout:
			return fmt.Errorf("an outbox isn't forwarding its messages (%d waiting); check the log, and that "+
				"the outbox comes from outbox.Open or that you've called its Start method", waiting)
		default:
			wait.Sleep(context.Background(), outboxPollInterval)
		}
	}
}

// drain waits until the queue is empty, and returns any failure since the previous call.
func (b *Broker) drain() error {
	b.mu.Lock()
	defer b.mu.Unlock()

	for len(b.queue) > 0 {
		drained := b.drained
		b.mu.Unlock()
		<-drained
		b.mu.Lock()
	}

	err := b.err
	b.err = nil
	return err
}

// countOutboxMessages leaves out the delayed messages that aren't due yet.
func (b *Broker) countOutboxMessages() (int64, error) {
	if memory, ok := stores.Find[memoutbox.Store](b.store); ok {
		return int64(memoutbox.CountDue(memory)), nil
	}

	lister, ok := stores.Find[idempotency.OutboxLister](b.store)
	if !ok {
		return 0, nil
	}

	boxes, err := lister.ListOutboxes(context.WithoutCancel(b.tb.Context()))

	var count int64
	for _, box := range boxes {
		count += box.Messages
		if delayed := box.Delayed; delayed != nil && delayed.NextDue.Before(delayed.CheckedAt) {
			count++
		}
	}
	return count, err
}

func (b *Broker) messageCount() int {
	b.mu.Lock()
	defer b.mu.Unlock()

	return b.activity
}

func (b *Broker) endChain() {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.chainLength = 0
}

func (b *Broker) topics() []string {
	b.mu.Lock()
	defer b.mu.Unlock()

	var topics []string
	for _, r := range b.readers {
		if r.ctx.Err() == nil {
			topics = append(topics, r.topic)
		}
	}
	slices.Sort(topics)
	return slices.Compact(topics)
}

// deliver sends the message until it's acked or the subscription ends. Its error completes a sentence
// about the message.
func (q queued) deliver() error {
	ctx, giveUp := context.WithCancelCause(q.to.ctx)
	defer giveUp(nil)

	failures := &failureCounter{giveUp: giveUp}
	timeout := time.AfterFunc(ackTimeout, func() { failures.stop(fmt.Sprintf("wasn't acked within %v", ackTimeout)) })
	defer timeout.Stop()

	probed := inbound.WithFailureProbe(wait.Hurry(ctx), failures.add)
	for ctx.Err() == nil {
		if isAcked := q.send(probed); isAcked {
			return nil
		}
		failures.add(nil)
	}

	if q.to.ctx.Err() != nil {
		return nil // A broker keeps the message of a handler that has stopped.
	}
	return context.Cause(ctx)
}

// send makes one delivery. Like a real subscriber, it then cancels the message's context.
func (q queued) send(ctx context.Context) (isAcked bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	msg := copyMessage(q.msg)
	msg.SetContext(ctx)

	select {
	case q.to.events <- msg:
	case <-ctx.Done():
	}

	select {
	case <-msg.Acked():
		return true
	case <-msg.Nacked():
	case <-ctx.Done():
	}
	return false
}

// String implements [fmt.Stringer].
func (r reader) String() string {
	if r.subscriberID == "" {
		return fmt.Sprintf("a handler of topic %q", r.topic)
	}
	return fmt.Sprintf("handler %q on topic %q", r.subscriberID, r.topic)
}

// failureCounter gives up on a delivery that keeps failing.
type failureCounter struct {
	giveUp context.CancelCauseFunc

	mu    sync.Mutex // guards count and last
	count int
	last  error
}

// add counts a failed attempt, or a nack if err is nil.
func (f *failureCounter) add(err error) {
	f.mu.Lock()
	f.count++
	if err != nil {
		f.last = err
	}
	isHopeless := f.count >= maxFailures
	f.mu.Unlock()

	if isHopeless {
		f.stop("keeps failing and is neither parked nor dead-lettered")
	}
}

func (f *failureCounter) stop(problem string) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.last == nil {
		f.giveUp(fmt.Errorf("%s; check the router's log", problem))
		return
	}
	f.giveUp(fmt.Errorf("%s; the last error was: %w", problem, f.last))
}
