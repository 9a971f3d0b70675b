package paritytest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
)

const (
	backlog = 50

	// keys is large enough that the keys of one partition can occupy all handlers.
	keys = Partitions * (AtOnce + 1)

	// quiet is after how long without progress a service counts as standing still.
	quiet = 2 * time.Second
	poll  = 20 * time.Millisecond
)

type handler struct{ topic, group string }

// event is numbered within its topic.
type event struct {
	topic  string
	number int
}

func (e event) key() int { return e.number % keys }

// eventOf returns an event without a topic if the message is not one of the test.
func eventOf(msg *message.Message) (e event) {
	_, _ = fmt.Sscan(msg.UUID, &e.number, &e.topic)
	return e
}

// service runs one instance at a time. Its handlers skip duplicates, as they would behind the middleware.
type service struct {
	scenario
	t             *testing.T
	broker        Broker
	newSubscriber NewSubscriber
	publisher     message.Publisher
	log           logtest.Log
	prefix        string
	handlers      []handler
	published     map[string]int

	trouble  context.Context
	repair   context.CancelFunc
	troubles atomic.Int64

	// quota is how many more messages handlers finish before they hang.
	quota atomic.Int64

	// These fields belong to the running instance.
	network     *nettest.Network
	subscribers map[string]Subscriber
	cancel      context.CancelFunc
	running     sync.WaitGroup

	mu                      sync.Mutex
	processed               map[handler][]event
	misdelivered, reordered int
}

func newService(t *testing.T, b Broker, newSubscriber NewSubscriber, sc scenario) *service {
	t.Helper()
	s := &service{
		scenario: sc, t: t, broker: b, newSubscriber: newSubscriber, publisher: b.Publisher(t),
		prefix: "parity-" + watermill.NewShortUUID() + "-", handlers: append([]handler{shipping}, sc.others...),
		published: map[string]int{}, subscribers: map[string]Subscriber{}, processed: map[handler][]event{}, cancel: func() {},
	}
	s.trouble, s.repair = context.WithCancel(t.Context())
	s.quota.Store(math.MaxInt64)
	for _, h := range s.handlers {
		sub, err := newSubscriber(t, NewClient(s.prefix+h.group))
		require.NoError(t, err)
		require.NoError(t, errors.Join(sub.SubscribeInitialize(s.prefix+h.topic), sub.Close()))
		t.Cleanup(func() { b.Remove(t, s.prefix+h.topic, s.prefix+h.group) })
	}
	t.Cleanup(func() {
		s.stop()
		require.NoError(t, s.publisher.Close())
	})
	return s
}

func (s *service) topics() (topics []string) {
	for _, h := range s.handlers {
		if !slices.Contains(topics, h.topic) {
			topics = append(topics, h.topic)
		}
	}
	return topics
}

func (s *service) publish(topic string, count int) {
	for range count {
		e := event{topic, s.published[topic]}
		msg := message.NewMessage(fmt.Sprintf("%d %s", e.number, e.topic), []byte(strconv.Itoa(e.key())))
		require.NoError(s.t, s.publisher.Publish(s.prefix+topic, msg))
		s.published[topic]++
	}
}

// start starts an instance, which has one subscriber for each group.
func (s *service) start() {
	ctx, cancel := context.WithCancel(s.t.Context())
	s.network, s.cancel = new(nettest.Network), cancel
	for _, h := range s.handlers {
		if s.subscribers[h.group] == nil {
			sub, err := s.newSubscriber(s.t, Client{Group: s.prefix + h.group, Network: s.network, Log: s.log.Logger(), Decode: s.decode})
			require.NoError(s.t, err)
			s.subscribers[h.group] = sub
		}
		messages, err := s.subscribers[h.group].Subscribe(ctx, s.prefix+h.topic)
		require.NoError(s.t, err)
		s.running.Go(func() {
			for msg := range messages {
				s.running.Go(func() { s.handle(h, msg) })
			}
		})
	}
}

// stop ends the instance as a router does.
func (s *service) stop() { require.NoError(s.t, s.close()) }

func (s *service) crash() {
	require.Positive(s.t, s.network.Down(), "the crash broke no connection")
	_ = s.close()
}

func (s *service) close() (err error) {
	s.cancel()
	for _, sub := range s.subscribers {
		err = errors.Join(err, sub.Close())
	}
	clear(s.subscribers)
	s.running.Wait()
	return err
}

func (s *service) decode(msg *message.Message) error {
	if s.meets(s.unreadable, msg) {
		// The pause keeps Watermill's subscribers from using a whole core.
		<-time.After(poll)
		return errors.New("the schema registry is down")
	}
	return nil
}

func (s *service) handle(h handler, msg *message.Message) {
	// Nack does nothing after Ack.
	defer msg.Nack()
	switch {
	case s.quota.Add(-1) < 0:
		<-msg.Context().Done()
		return
	case s.meets(s.fails, msg):
		<-time.After(poll)
		return
	case s.meets(s.hangs, msg):
		select {
		case <-s.trouble.Done():
		case <-msg.Context().Done():
			return
		}
	}
	s.record(h, eventOf(msg))
	msg.Ack()
}

// meets reports whether the message is in trouble, and counts that.
func (s *service) meets(selects func(event) bool, msg *message.Message) bool {
	if selects == nil || s.trouble.Err() != nil || !selects(eventOf(msg)) {
		return false
	}
	s.troubles.Add(1)
	return true
}

func (s *service) record(h handler, e event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e.topic != h.topic {
		s.misdelivered++
		return
	}
	if slices.Contains(s.processed[h], e) {
		return
	}
	if slices.ContainsFunc(s.processed[h], func(other event) bool { return other.key() == e.key() && other.number > e.number }) {
		s.reordered++
	}
	s.processed[h] = append(s.processed[h], e)
}

// missing counts the events that each handler has yet to process.
func (s *service) missing() (count int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.handlers {
		count += s.published[h.topic] - len(s.processed[h])
	}
	return count
}

// behindTrouble counts the events that share a partition or queue with one in trouble. Neither subscriber holds up more, so a service
// that misses more is only slow.
func (s *service) behindTrouble() (count int) {
	queues := 1
	if s.broker.HasPartitions {
		queues = Partitions
	}
	for number := range s.published[shipping.topic] {
		// Each trouble selects the first event of the queues that it concerns.
		first := event{shipping.topic, number % queues}
		for _, selects := range []func(event) bool{s.hangs, s.fails, s.unreadable} {
			if selects != nil && selects(first) {
				count++
			}
		}
	}
	return count
}

// settle returns how many events are missing when the service stands still. It waits longer while those are more than the goal.
func (s *service) settle(goal int) int {
	missing, changed := s.missing(), time.Now()
	for missing > 0 && (time.Since(changed) < quiet || missing > goal && time.Since(changed) < await.Patience) {
		<-time.After(poll)
		if now := s.missing(); now != missing {
			missing, changed = now, time.Now()
		}
	}
	return missing
}

// drain sends an event through each partition of the handlers, so that a slow start does not look like lost or blocked events.
func (s *service) drain(handlers []handler) {
	for _, h := range handlers {
		for range Partitions {
			s.publish(h.topic, 1)
			s.await("the last event", func() bool {
				s.mu.Lock()
				defer s.mu.Unlock()
				return slices.Contains(s.processed[h], event{h.topic, s.published[h.topic] - 1})
			})
		}
	}
}

func (s *service) await(what string, happened func() bool) {
	await.True(s.t, happened, "%T did not meet %s", s.subscribers[shipping.group], what)
}
