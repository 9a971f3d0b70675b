package idempotencytest

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Service is the environment that [Run] provides each time it starts your service. It implements [testing.TB], so you
// can pass it to test helpers and assertions.
type Service struct {
	testing.TB

	// DSN is the connection string your service must use. For PostgreSQL and MySQL, it keeps the options you passed to Run.
	// For SQLite, it's a "file:" URI, and you can append parameters after a question mark.
	DSN string
	// Driver is the name to pass to [sql.Open] for MySQL and SQLite, instead of the driver's usual name.
	Driver string
	// Broker replaces your subscribers and your broker's publisher. It delivers the test's events and records the messages
	// your service publishes.
	Broker interface {
		message.Publisher
		message.Subscriber
	}
	// Topic is the topic that the events are delivered on. By default, they're delivered on every topic the service
	// subscribes to.
	Topic string

	proof      *proof
	run        *run
	statements *statements
	closeDB    func()
	router     *message.Router
	// stopped receives the result of router.Run.
	stopped  chan error
	cleanups []func()
	// partners are the events of RaceWith.
	partners []*message.Message

	mu            sync.Mutex
	subscriptions []subscription
	// cancelMessage ends the context of the latest message.
	cancelMessage context.CancelFunc
	crashed       chan struct{}
	crashOnce     sync.Once
}

// Handle returns a router with a single protected handler. handler can be a [message.HandlerFunc], a
// [message.NoPublishHandlerFunc] (such as one from [idempotency.ConsumerHandler]), or a function you'd pass to
// [idempotency.AddBatchHandler].
//
// If your service has a function that builds its router, call that instead so the test covers your real setup. Always
// build your own router for [idempotency.AddOrderedBatchHandler], because Handle treats every batch handler as
// unordered.
func (s *Service) Handle(store idempotency.Store, handler any, opts ...idempotency.Option) *message.Router {
	s.Helper()
	idem, err := idempotency.New(store, append([]idempotency.Option{idempotency.WithLogger(watermill.NopLogger{})}, opts...)...)
	if err != nil {
		s.Fatal(err)
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		s.Fatal(err)
	}
	idem.Install(router)
	switch h := handler.(type) {
	case message.NoPublishHandlerFunc:
		router.AddConsumerHandler("handler", "events", s.Broker, h)
	case func(msg *message.Message) error:
		router.AddConsumerHandler("handler", "events", s.Broker, h)
	case message.HandlerFunc:
		router.AddHandler("handler", "events", s.Broker, "produced", s.Broker, h)
	case func(msg *message.Message) ([]*message.Message, error):
		router.AddHandler("handler", "events", s.Broker, "produced", s.Broker, h)
	case func(msgs []*message.Message) error:
		idempotency.AddBatchHandler(router, "handler", "events", s.Broker, h)
	default:
		s.Fatalf("idempotencytest: Handle: a %T is not a handler of Watermill", handler)
	}
	return router
}

// Cleanup registers a function, such as pool.Close, to run when this instance of the service stops.
func (s *Service) Cleanup(fn func()) { s.cleanups = append(s.cleanups, fn) }

// Effect records a side effect outside the database, such as an email, so that the test fails if a crash repeats it.
// Call Effect from the fake that stands in for the other service.
//
// If that service supports idempotency keys, pass the one your fake received as key. Effects with the same key count
// only once, as they would at a payment provider. Otherwise, pass "" so that every call counts.
//
// Run compares both the text and the order of effects, so leave out timestamps, random values and generated IDs.
func (s *Service) Effect(key, effect string) {
	s.run.mu.Lock()
	defer s.run.mu.Unlock()
	if s.hasCrashed() || key != "" && s.run.effectKeys[key] {
		return
	}
	s.run.effectKeys[key] = true
	s.run.effects = append(s.run.effects, effect)
}

// Effects returns everything recorded with [Service.Effect]. Use it in a fake that needs to look up earlier calls, for
// example to support [idempotency.Call.Find].
func (s *Service) Effects() []string {
	s.run.mu.Lock()
	defer s.run.mu.Unlock()
	return slices.Clone(s.run.effects)
}

// MayDiffer tells [Run] to ignore data that can legitimately differ after a crash, such as an attempt counter. Each
// name is a table, a column ("table.column"), or a field of published messages ("topic:orders.attempt"). You don't need
// to list timestamps, random values or generated IDs, which Run detects automatically.
func (s *Service) MayDiffer(names ...string) {
	for _, name := range names {
		s.proof.ignored[name], s.proof.mayDiffer[name] = true, true
	}
}

// RaceWith adds an event to run concurrently with the last event passed to [Run], such as another update to the same
// order. The event is delivered on topic, or on [Service.Topic] if topic is empty. Each call adds a separate race.
//
// Run first processes the two events sequentially, in both orders. It then interleaves them, running each event in
// every gap between the other's SQL statements. The test fails if the resulting tables, published topics or effects
// match neither sequential run, or if the added event is never processed.
func (s *Service) RaceWith(topic string, event *message.Message) {
	s.partners = append(s.partners, event.Copy())
	s.proof.topicOf[s.partners[len(s.partners)-1]] = topic
}

// startService starts the user's service.
func (p *proof) startService(r *run) *Service {
	s := &Service{TB: p.TB, proof: p, run: r, crashed: make(chan struct{}), stopped: make(chan error, 1), cancelMessage: func() {}}
	s.statements = newStatements(s.crash)
	var err error
	if s.DSN, s.Driver, s.closeDB, err = p.db.open(s.statements); err != nil {
		p.Fatalf("idempotencytest: %v", err)
	}
	s.Broker = broker{s}
	defer func() {
		// The router is nil if start has failed the test.
		if s.router == nil {
			s.closeDB()
		}
	}()
	s.router = p.start(s)
	// Install adds the middleware in a plugin, so these are outside of it.
	s.router.AddMiddleware(s.watchRefusals, s.skipOtherKind)
	// Plugins run after the service has added its middleware, so this one is the innermost.
	s.router.AddPlugin(func(router *message.Router) error {
		router.AddMiddleware(s.watch)
		return nil
	})
	go func() { s.stopped <- s.router.Run(context.Background()) }()
	select {
	case <-s.router.Running():
	case err := <-s.stopped:
		p.Fatalf("idempotencytest: the router does not run: %v", err)
	}
	return s
}

// stop ends the service in an orderly way, or what is left of it after a crash.
func (s *Service) stop() {
	_ = s.router.Close()
	if err := <-s.stopped; err != nil {
		s.Logf("idempotencytest: the router returned %v", err)
	}
	for _, fn := range slices.Backward(s.cleanups) {
		fn()
	}
	s.closeDB()
}

// crash cuts the service off from its database and broker. Its goroutines go on, but have no effect.
func (s *Service) crash() {
	s.crashOnce.Do(func() {
		close(s.crashed)
		s.closeDB()
		s.mu.Lock()
		defer s.mu.Unlock()
		s.cancelMessage()
	})
}

func (s *Service) hasCrashed() bool { return wait.IsClosed(s.crashed) }

// watchRefusals notes errors that no handler shows, such as a missing ID or a failed COMMIT.
func (s *Service) watchRefusals(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		produced, err := next(msg)
		if err != nil && !s.hasCrashed() {
			s.run.mu.Lock()
			defer s.run.mu.Unlock()
			s.run.refusal = err.Error()
		}
		return produced, err
	}
}

// watch is the innermost middleware. An event passes it only if it is not in a batch.
func (s *Service) watch(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		// A handler that is left out on purpose promises nothing, and each redelivery would repeat its work.
		if handlerctx.HasScope(msg.Context(), handlerctx.LeftOut) {
			s.run.mu.Lock()
			defer s.run.mu.Unlock()
			s.run.leftOut = append(s.run.leftOut, message.HandlerNameFromCtx(msg.Context()))
			return nil, nil
		}
		key, isProtected := idempotency.KeyFromContext(msg.Context())
		if s.run.enter(key, isProtected, kindOf(msg)) {
			s.mu.Lock()
			s.cancelMessage()
			s.mu.Unlock()
			outer := msg.Context()
			defer msg.SetContext(outer)
			// The middleware would end the handler's context only after the grace of a shutdown.
			ctx, cancel := context.WithCancel(outer)
			cancel()
			msg.SetContext(ctx)
		}
		if c := handlerctx.From(msg.Context()); c != nil {
			c.Tracer = lateTracer{c.Tracer, s.proof}
		}
		var produced []*message.Message
		err := s.observe(func() (err error) {
			produced, err = next(msg)
			return err
		})
		return produced, err
	}
}

// lateTracer notes statements that the library refuses, because those never reach the database.
type lateTracer struct {
	handlerctx.Tracer
	proof *proof
}

// TxMissed implements [handlerctx.Tracer].
func (t lateTracer) TxMissed(c *handlerctx.Context, miss handlerctx.Miss) {
	t.proof.hasLate.CompareAndSwap(false, miss == handlerctx.TooLate)
	t.Tracer.TxMissed(c, miss)
}

// observe runs a handler, and notes which statements are its own and how it ends.
func (s *Service) observe(handle func() error) (err error) {
	s.statements.enter()
	err = errPanicked
	defer func() {
		failed, isAborted := s.statements.leave()
		if !s.hasCrashed() {
			s.run.leave(err, failed, isAborted)
		}
	}()
	return handle()
}

var errPanicked = errors.New("the handler panicked; see the log of the service")

// broker is the [Service.Broker].
type broker struct{ s *Service }

type subscription struct {
	ctx    context.Context //nolint:containedctx // It ends the subscription.
	topic  string
	events chan *message.Message
}

// Subscribe implements [message.Subscriber].
func (b broker) Subscribe(ctx context.Context, topic string) (<-chan *message.Message, error) {
	in, out := make(chan *message.Message), make(chan *message.Message)
	go func() {
		defer close(out)
		for {
			select {
			case msg := <-in:
				select {
				case out <- msg:
				case <-ctx.Done():
				}
			case <-ctx.Done():
				return
			}
		}
	}()
	b.s.mu.Lock()
	defer b.s.mu.Unlock()
	b.s.subscriptions = append(b.s.subscriptions, subscription{ctx, topic, in})
	return out, nil
}

var errCrashed = errors.New("idempotencytest: this process has crashed")

// Publish implements [message.Publisher].
func (b broker) Publish(topic string, messages ...*message.Message) error {
	if b.s.hasCrashed() {
		return errCrashed
	}
	isEarly := b.s.statements.inEvent()
	b.s.run.mu.Lock()
	defer b.s.run.mu.Unlock()
	for _, msg := range messages {
		// Watermill's PoisonQueue sets this metadata.
		if reason := msg.Metadata.Get("reason_poisoned"); reason != "" {
			b.s.run.returned++
			b.s.run.errors = append(b.s.run.errors, reason)
		}
		b.s.run.published = append(b.s.run.published, published{topic, msg.UUID, string(msg.Payload), isEarly})
	}
	return nil
}

// Close implements [message.Publisher] and [message.Subscriber]. The context of Subscribe ends subscriptions.
func (b broker) Close() error { return nil }

// reply is what a broker learns about a message.
type reply string

const (
	acked   reply = "acked"
	nacked  reply = "nacked"
	crashed reply = "crashed"
	// hopeless means that the handler keeps failing.
	hopeless reply = "hopeless"
	noReply  reply = "no reply"
	// unsent means that no handler subscribes to the topic.
	unsent reply = "unsent"
)

const patience = 10 * time.Second

// topics returns the topics on which the events arrive.
func (s *Service) topics() []string {
	if s.Topic != "" {
		return []string{s.Topic}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []string
	for _, sub := range s.subscriptions {
		all = append(all, sub.topic)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// deliverUntilAcked redelivers the event after a nack, as a broker does.
func (s *Service) deliverUntilAcked(event *message.Message) reply {
	for range maxDeliveries {
		if r := s.deliver(event); r != nacked {
			return r
		}
	}
	return nacked
}

// deliver gives the event to all subscriptions and waits for the reply.
func (s *Service) deliver(event *message.Message) reply {
	result := unsent
	for _, sub := range s.subscriptionsOf(event) {
		// A forwarder may publish the message of one handler or event while the transaction of the next is open.
		if s.proof.baseline == nil {
			s.run.stored = append(s.run.stored, s.proof.read().unforwarded()...)
		}
		// Otherwise, the rival of an event that a batch handler holds would wait for a second.
		if result = s.send(sub, event, &batch.Probe{IsImpatient: true}); result != acked {
			break
		}
	}
	return result
}

func (s *Service) subscriptionsOf(event *message.Message) []subscription {
	s.mu.Lock()
	defer s.mu.Unlock()
	topic := cmp.Or(s.proof.topicOf[event], s.Topic)
	return slices.DeleteFunc(slices.Clone(s.subscriptions), func(sub subscription) bool { return topic != "" && topic != sub.topic })
}

// send gives the event to one subscription and waits for the reply.
func (s *Service) send(sub subscription, event *message.Message, probe *batch.Probe) reply {
	msg := event.Copy()
	ctx, cancel := context.WithCancel(batch.WithProbe(sub.ctx, probe))
	defer cancel()
	msg.SetContext(ctx)
	s.mu.Lock()
	s.cancelMessage = cancel
	s.mu.Unlock()
	select {
	case sub.events <- msg:
	case <-s.crashed:
		return crashed
	}
	select {
	case <-msg.Acked():
		return acked
	case <-msg.Nacked():
		if s.hasCrashed() {
			return crashed
		}
		return nacked
	case <-s.crashed:
		return crashed
	case <-s.run.hopeless:
		return hopeless
	case <-time.After(patience):
		return noReply
	}
}
