package vitess_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

const instances, customers = 2, 101

// A service is the test's view of the consumers and their queues.
type service struct {
	t              *testing.T
	address, queue string
	channel        *amqp091.Channel
	instances      [instances]*instance

	// pending has the published copies of events that no instance has finished.
	pending             sync.Map
	sent, done, retries atomic.Int64
	// window is how many events flow keeps pending.
	window atomic.Int64
}

type instance struct {
	kill         func()
	began, ended atomic.Int64
}

func (i *instance) isBusy() bool { return i.ended.Load() < i.began.Load() }

func startService(t *testing.T, address string) *service {
	t.Helper()
	conn := must(amqp091.Dial(servers.Address(t, servers.RabbitMQ)))
	t.Cleanup(func() { require.NoError(t, conn.Close()) })
	s := &service{t: t, address: address, queue: "test_" + rand.Text(), channel: must(conn.Channel())}
	for _, queue := range s.queues() {
		subscriber := must(brokers.All["rabbitmq"].Subscriber(queue, 1))
		require.NoError(t, subscriber.(message.SubscribeInitializer).SubscribeInitialize(queue))
		require.NoError(t, subscriber.Close())
		t.Cleanup(func() { must(s.channel.QueueDelete(queue, false, false, false)) })
	}
	for i := range s.instances {
		s.instances[i] = s.startInstance()
	}
	return s
}

func (s *service) queues() []string {
	return []string{s.queue, s.queue + returned, s.queue + forwarded}
}

func (s *service) startInstance() *instance {
	cmd := proctest.Command(addressVariable+"="+s.address, queueVariable+"="+s.queue)
	reports, output, err := os.Pipe()
	require.NoError(s.t, err)
	var log strings.Builder
	cmd.Stdout, cmd.Stderr = output, &log
	require.NoError(s.t, cmd.Start())
	require.NoError(s.t, output.Close())

	i := &instance{}
	var reader sync.WaitGroup
	reader.Go(func() {
		for lines := bufio.NewScanner(reports); lines.Scan(); {
			s.record(i, lines.Text())
		}
	})
	i.kill = sync.OnceFunc(func() {
		if err := proctest.Kill(cmd); err != nil || s.t.Failed() {
			s.t.Errorf("an instance has ended with %v:\n%s", cmd.ProcessState, &log)
		}
		reader.Wait()
		require.NoError(s.t, reports.Close())
	})
	s.t.Cleanup(i.kill)
	return i
}

func (s *service) record(i *instance, report string) {
	switch word, rest, _ := strings.Cut(report, " "); word {
	case began:
		i.began.Add(1)
	case ended:
		i.ended.Add(1)
	case retried:
		s.retries.Add(1)
	case done:
		if _, ok := s.pending.LoadAndDelete(rest); ok {
			s.done.Add(1)
		}
	default:
		s.t.Error(report)
	}
}

// flow keeps the instances busy with new events until stop, which returns their number.
func (s *service) flow() (stop func() int) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var producer sync.WaitGroup
	events := 0
	producer.Go(func() {
		for tick := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-tick {
			if s.sent.Load()-s.done.Load() < s.window.Load() {
				s.publish(events)
				events++
			}
		}
	})
	s.t.Cleanup(producer.Wait)
	return func() int {
		cancel()
		producer.Wait()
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
		s.t.Error(err)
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
	for _, i := range s.instances {
		await(s.t, "the start of an instance", func() bool { return i.ended.Load() > 0 })
	}
	for id := range maps.Collect(s.pending.Range) {
		await(s.t, "a pending event", func() bool {
			_, isPending := s.pending.Load(id)
			return !isPending
		})
	}
}

func (s *service) isIdle() bool {
	for _, queue := range s.queues() {
		if must(s.channel.QueueDeclarePassive(queue, true, false, false, false, nil)).Messages > 0 {
			return false
		}
	}
	return s.done.Load() == s.sent.Load() && !slices.ContainsFunc(s.instances[:], (*instance).isBusy)
}
