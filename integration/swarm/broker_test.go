package swarm

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/contract"
)

// broker has a topic for each handler.
type broker interface {
	send(handler string, msg *message.Message)
	subscriber(p *process, handler string) message.Subscriber
	// unacked returns the subjects of the messages that no handler has acked.
	unacked() []string
	// rebalance takes messages away from their consumer.
	rebalance()
	loseAcks()
	// showsPause reports whether a paused handler waits in the way that suits this broker.
	showsPause(handler string) bool
}

// connectToServer is nil without the build tag "brokers", so that a plain "go test" compiles no client of a broker.
var connectToServer func(r *run) broker

func (r *run) newBroker() broker {
	if r.has(server) {
		require.NotNil(r.t, connectToServer, "this seed needs a real broker; pass -tags brokers to go test")
		return connectToServer(r)
	}
	return r.newSimulatedBroker(r.allHandlers...)
}

func (r *run) newSimulatedBroker(handlers ...string) *simulatedBroker {
	b := &simulatedBroker{run: r, consumers: handlers, partitions: map[string][2]*partition{}}
	for _, handler := range handlers {
		b.partitions[handler] = [2]*partition{newPartition(), newPartition()}
	}
	return b
}

func (r *run) topic(handler string) string {
	return fmt.Sprintf("swarm_%d_%d_%s", r.seed, os.Getpid(), handler)
}

// record is a message in a broker.
type record struct {
	msg     *message.Message
	subject string
	isAcked atomic.Bool
	// isDelivered reports whether a subscriber has had the message.
	isDelivered atomic.Bool
}

// records is a list that only grows. It is safe for concurrent use.
type records struct {
	mu   sync.Mutex
	list []*record
}

func (rs *records) append(handler string, msg *message.Message) (index int) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rs.list = append(rs.list, &record{msg: msg, subject: handler + "/" + msg.UUID})
	return len(rs.list) - 1
}

func (rs *records) from(index int) []*record {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	return rs.list[index:]
}

func (rs *records) unacked() (subjects []string) {
	for _, r := range rs.from(0) {
		if !r.isAcked.Load() {
			subjects = append(subjects, r.subject)
		}
	}
	return subjects
}

type simulatedBroker struct {
	*run
	consumers  []string
	partitions map[string][2]*partition
}

// partition has one owner at a time, who holds its lease.
type partition struct {
	records
	grown  *signal
	lease  chan struct{}
	tenure atomic.Pointer[tenure]
}

func newPartition() *partition { return &partition{grown: newSignal(), lease: make(chan struct{}, 1)} }

// tenure is the time in which a subscriber owns a partition. The context ends when it no longer does.
type tenure struct {
	context.Context
	end       context.CancelFunc
	endedAt   atomic.Pointer[time.Time]
	losesAcks atomic.Bool
}

func (b *simulatedBroker) send(handler string, msg *message.Message) {
	p := b.partitions[handler][keyOf(msg)[0]%2]
	if b.setup[delivery] == "competing" {
		p = b.partitions[handler][b.below(delivery, 2)]
	}
	p.append(handler, msg)
	p.grown.send()
}

func (b *simulatedBroker) subscriber(p *process, handler string) message.Subscriber {
	return &subscriber{process: p, partitions: b.partitions[handler], out: make(chan *message.Message), slots: make(chan struct{}, b.atOnce)}
}

func (b *simulatedBroker) unacked() (subjects []string) {
	for _, partitions := range b.partitions {
		subjects = append(append(subjects, partitions[0].unacked()...), partitions[1].unacked()...)
	}
	return subjects
}

func (b *simulatedBroker) rebalance() {
	if t := b.anyTenure(rebalances); t != nil {
		b.note("broker", "rebalances", "", "")
		b.use(rebalances)
		t.revoke()
	}
}

// loseAcks ignores the acks of a consumer for a while, and then redelivers their messages.
func (b *simulatedBroker) loseAcks() {
	if t := b.anyTenure(lostAcks); t != nil {
		t.losesAcks.Store(true)
		<-time.After(b.upTo(lostAcks, 5*b.unit))
		t.revoke()
	}
}

// showsPause reports whether the handler has stayed, because the library cannot know that this broker keeps its events.
func (b *simulatedBroker) showsPause(handler string) bool {
	return len(b.partitions[handler][0].lease)+len(b.partitions[handler][1].lease) > 0
}

func (b *simulatedBroker) anyTenure(fault *feature) *tenure {
	return b.partitions[b.consumers[b.below(fault, len(b.consumers))]][b.below(fault, 2)].tenure.Load()
}

func (t *tenure) revoke() {
	t.end()
	now := time.Now()
	t.endedAt.CompareAndSwap(nil, &now)
}

type tenureKey struct{}

// wasLostBefore reports whether a keyed subscriber had lost the message before this instant. Only simulated time can show that,
// because it stands still between the middleware's last look and the handler.
func wasLostBefore(msg *message.Message) bool {
	t, ok := msg.Context().Value(tenureKey{}).(*tenure)
	return ok && t.endedAt.Load() != nil && t.endedAt.Load().Before(time.Now())
}

// subscriber delivers the records of the partitions that it owns.
type subscriber struct {
	*process
	partitions [2]*partition
	out        chan *message.Message
	slots      chan struct{}
	running    sync.WaitGroup
}

func (*subscriber) Close() error { return nil }

func (s *subscriber) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	if announce, ok := ctx.Value(contract.CapacityKey{}).(contract.CapacityFunc); ok && s.setup[delivery] == "keyed" {
		announce(s, s.atOnce)
	}
	for _, p := range s.partitions {
		s.running.Go(func() {
			for sleep(ctx, s.upTo(delivery, 20*time.Millisecond)) == nil && put(ctx, p.lease, struct{}{}) {
				s.own(ctx, p)
				<-p.lease
			}
		})
	}
	go func() {
		s.running.Wait()
		close(s.out)
	}()
	return s.out, nil
}

// turn is the place of a record in its line, which has the records that must stay in order.
type turn struct {
	*record
	earlier    *turn
	invitation chan any
	finished   chan struct{}
}

// own starts the delivery of each unacked record, until the partition is revoked.
func (s *subscriber) own(ctx context.Context, p *partition) {
	t := &tenure{}
	t.Context, t.end = context.WithCancel(ctx)
	defer t.end()
	p.tenure.Store(t)
	for next, lines := 0, map[string]*turn{}; t.Err() == nil; {
		grown := p.grown.next()
		for _, r := range p.from(next) {
			line := map[string]string{"keyed": keyOf(r.msg), "competing": fmt.Sprint(next)}[s.setup[delivery]]
			if next++; !r.isAcked.Load() {
				own := &turn{r, lines[line], make(chan any, 1), make(chan struct{})}
				lines[line] = own
				s.running.Go(func() { s.deliverUntilAcked(ctx, t, own) })
			}
		}
		select {
		case <-grown:
		case <-t.Done():
		}
	}
}

func (s *subscriber) deliverUntilAcked(ctx context.Context, t *tenure, own *turn) {
	defer close(own.finished)
	for hasFailed := false; t.Err() == nil; {
		h := &handover{turn: own, msg: own.msg.Copy(), mayInvite: !hasFailed}
		if own.earlier != nil {
			select {
			case <-own.earlier.finished:
			case h.token = <-own.earlier.invitation:
			}
		}
		if s.drops(own.record) {
			break
		}
		if s.deliver(ctx, t, h) {
			switch {
			case t.endedAt.Load() != nil, s.alive.Err() != nil:
				s.note("broker", "ack comes too late", own.subject, "")
			case t.losesAcks.Load():
				s.use(lostAcks)
				s.note("broker", ackLost, own.subject, "")
			default:
				own.isAcked.Store(true)
			}
			break
		}
		if !h.isPostponed.Load() {
			hasFailed = true
			_ = sleep(t, s.unit/2)
		}
	}
	if own.earlier != nil {
		<-own.earlier.finished
	}
}

// drops reports whether the broker gives up on an event that has committed, in place of a redelivery.
func (s *subscriber) drops(r *record) bool {
	if !s.has(dropsEvents) || !s.isStormy.Load() || !r.isDelivered.Load() || !s.saw(processed, r.subject) || s.eventOf(r.subject).hasTwin() {
		return false
	}
	s.use(dropsEvents)
	s.note("broker", "drops the message", r.subject, "")
	r.isAcked.Store(true)
	return true
}

// deliver reports whether the message was acked.
func (s *subscriber) deliver(ctx context.Context, t *tenure, h *handover) bool {
	if t.Err() != nil || !put(t, s.slots, struct{}{}) {
		return false
	}
	freeSlot := sync.OnceFunc(func() { <-s.slots })
	defer freeSlot()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	givenUp := ctx.Done()
	switch s.setup[delivery] {
	case "keyed":
		// As with kafkamessage and amqpmessage, a running handler keeps its context after a rebalance, and its ack counts during a shutdown.
		givenUp = s.alive.Done()
		ctx = context.WithValue(ctx, contract.LineKey{}, contract.OrderedLine(h))
		ctx = context.WithValue(ctx, contract.LostKey{}, func() bool { return t.Err() != nil })
		ctx = context.WithValue(ctx, contract.SlotKey{}, func(isNeeded bool) {
			if !isNeeded {
				freeSlot()
			}
		})
		if !s.hasRealClock() {
			ctx = context.WithValue(ctx, tenureKey{}, t)
		}
	case "competing":
		// Watermill's adapters for SQL and NATS have this deadline.
		defer time.AfterFunc(30*time.Second, cancel).Stop()
		fallthrough
	default:
		defer context.AfterFunc(t, cancel)()
	}
	h.msg.SetContext(ctx)
	since := time.Now()
	if t.Err() != nil || !put(t, s.out, h.msg) {
		return false
	}
	h.isDelivered.Store(true)
	s.note(s.name, received, h.subject, string(h.record.msg.Payload))
	answer := make(chan bool, 1)
	go func() { answer <- s.awaitAck(h.record, h.msg, since) }()
	select {
	case isAcked := <-answer:
		return isAcked
	case <-givenUp:
		return false
	}
}

// handover is one delivery of a record. It implements [contract.OrderedLine].
type handover struct {
	*turn
	msg         *message.Message
	token       any
	mayInvite   bool
	isPostponed atomic.Bool
}

func (h *handover) Token() any { return h.token }
func (*handover) Length() int  { return 1 }
func (h *handover) Postpone()  { h.isPostponed.Store(true) }

func (h *handover) Invite(msg *message.Message, token any) {
	if msg == h.msg && h.mayInvite {
		select {
		case h.invitation <- token:
		default:
		}
	}
}

// put reports whether it has sent the value before ctx ended.
func put[T any](ctx context.Context, to chan<- T, value T) bool {
	select {
	case to <- value:
		return true
	case <-ctx.Done():
		return false
	}
}
