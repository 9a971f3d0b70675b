package vitess_test

import (
	"context"
	"crypto/rand"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

const instances, customers = 2, 101

// window is how many events flow keeps pending. They overlap, so the tables are never without a writer.
const window = 12

// A service is the test's view of the consumers and their queues.
type service struct {
	*killtest.Run
	queue   string
	channel *amqp091.Channel
	fleet   *killtest.Fleet

	// pending has the published copies of events that no instance has finished.
	pending             sync.Map
	sent, done, retries atomic.Int64
}

func isBusy(p *killtest.Process) bool { return p.Reports(ended) < p.Reports(began) }

func startService(run *killtest.Run, address string) *service {
	s := &service{Run: run, queue: killtest.NewName()}
	s.channel = run.NewQueues(brokers.QuorumQueue(), s.queues()...)
	s.fleet = run.StartFleet(instances, consumer{address, s.queue}, s.record)
	return s
}

func (s *service) queues() []string {
	return []string{s.queue, s.queue + returned, s.queue + forwarded}
}

func (s *service) record(word, text string) {
	switch word {
	case began, ended:
	case retried:
		s.retries.Add(1)
	case done:
		if _, ok := s.pending.LoadAndDelete(text); ok {
			s.done.Add(1)
		}
	default:
		s.Error(word, text)
	}
}

// flow keeps the instances busy with new events until stop, which returns their number.
func (s *service) flow() (stop func() int) {
	events := 0
	stopProducer := s.Repeat(func(context.Context, killtest.Random) {
		if s.sent.Load()-s.done.Load() < window {
			s.publish(events)
			events++
		}
		<-time.After(20 * time.Millisecond)
	})
	return func() int {
		stopProducer()
		return events
	}
}

func (s *service) publish(event int) {
	id := rand.Text()
	s.pending.Store(id, nil)
	s.sent.Add(1)
	err := s.channel.Publish("", s.queue, false, false, amqp091.Publishing{
		MessageId: strconv.Itoa(event), Body: []byte(strconv.Itoa(event)),
		Headers: amqp091.Table{"copy": id, "customer": strconv.Itoa(event % customers)},
	})
	if err != nil {
		s.Error(err)
	}
}

func (s *service) deliverAgain(events int) {
	for event := range events {
		s.publish(event)
	}
	s.awaitProgress()
}

// awaitProgress waits until each instance works, and the events that are pending now are finished.
func (s *service) awaitProgress() {
	for _, p := range s.fleet.Processes {
		s.AwaitTrue("the start of an instance", func() bool { return p.Reports(ended) > 0 })
	}
	pending := maps.Collect(s.pending.Range)
	s.Await("the pending events", func() (any, bool) {
		maps.DeleteFunc(pending, func(id, _ any) bool {
			_, isPending := s.pending.Load(id)
			return !isPending
		})
		return len(pending), len(pending) == 0
	})
}

func (s *service) isIdle() bool {
	for _, queue := range s.queues() {
		if killtest.Queue(s.channel, queue).Messages > 0 {
			return false
		}
	}
	return s.done.Load() == s.sent.Load() && !slices.ContainsFunc(s.fleet.Processes, isBusy)
}
