// Package outbox interrupts two instances while they drain a backlog with ordering keys. It checks
// that every message arrives, and that none first arrives before an earlier one of its key. It needs
// PostgreSQL, Kafka and RabbitMQ.
package outbox_test

import (
	"database/sql"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)
	m.Run()
}

// The outbox makes far more concurrent calls to the publishers that it recognizes.
func TestPublishersAreRecognizedAsMultiplexing(t *testing.T) {
	t.Parallel()
	killtest.NeedBrokers(t)

	for name, broker := range brokers.PubSubs {
		publisher, _, err := broker.New()
		require.NoError(t, err)
		require.True(t, compat.Multiplexes(publisher), name)
		require.NoError(t, publisher.Close())
	}

	config := amqp.NewDurableQueueConfig(servers.Address(t, servers.RabbitMQ))
	ours := killtest.Must(amqpmessage.NewPublisher(config))
	require.True(t, compat.Multiplexes(ours))
	require.True(t, compat.Multiplexes(amqpmessage.AllowUnrouted(ours, "labels")))
	require.False(t, compat.Multiplexes(&amqp.Publisher{}), "it opens a channel for each call")
}

// faults take turns, and each counts toward -kills. One returns what undoes it.
var faults = []func(s *shop, forwarder int) (undo func()){
	(*shop).kill, (*shop).freeze, (*shop).cutDatabase, (*shop).cutBroker,
}

func TestAnInterruptedBacklogArrivesInOrder(t *testing.T) {
	t.Parallel()
	killtest.NeedBrokers(t)

	for broker := range brokers.PubSubs {
		for keys, backlog := range map[int]int{5: 400, 1500: 3500} {
			t.Run(fmt.Sprintf("%s/%dKeys", broker, keys), func(t *testing.T) {
				t.Parallel()
				s := newShop(killtest.Begin(t, len(faults)), broker, keys)

				for hits := 0; hits < s.Kills; {
					if s.interruptBacklog(backlog, faults[hits%len(faults)]) {
						hits++
					}
				}

				got := s.arrivals.get()
				t.Logf("%d faults, %d messages, %d duplicates", s.Kills, got.messages, got.duplicates)
				require.Equal(t, s.stored, got.messages)
			})
		}
	}
}

// shop fills the outbox, and runs the instances that forward it.
type shop struct {
	*killtest.Run

	service   service
	db        *sql.DB
	publisher *outbox.Publisher
	topic     string
	arrivals  *arrivals

	names     [2]string
	processes [2]*killtest.Process

	// numbers has the number of each key's last message.
	numbers []int
	stored  int
}

func newShop(run *killtest.Run, broker string, keys int) *shop {
	s := &shop{Run: run, topic: killtest.NewName(), numbers: make([]int, keys)}
	s.service = service{Broker: broker, Database: pgtest.URL(run) + "&search_path=" + pgtest.Schema(run)}
	s.db = run.Open("pgx", s.service.Database)

	brokers.PubSubs[broker].Prepare(run.T, s.topic)
	s.arrivals = watch(run, broker, s.topic)

	toBroker := s.service.connect(&lossyNetwork{})
	run.Cleanup(func() { require.NoError(run, toBroker.Close()) })
	require.True(run, compat.Multiplexes(toBroker))

	// This publisher would complain that it only stores messages.
	s.publisher = openOutbox(run.Context(), s.db, toBroker, outbox.WithLogger(watermill.NopLogger{}))

	for i := range s.processes {
		s.start(i)
	}
	return s
}

func (s *shop) start(i int) {
	instance := s.service
	instance.Name = killtest.NewName()
	s.names[i], s.processes[i] = instance.Name, s.Start(instance, nil)
	s.AwaitTrue("the instance to start", func() bool { return s.processes[i].Reports("started") > 0 })
}

// interruptBacklog stores a backlog and waits until all of it has arrived. It reports whether the
// fault came before the end.
func (s *shop) interruptBacklog(size int, fault func(*shop, int) func()) (isHit bool) {
	faultAt := s.stored + 1 + s.Random.IntN(size/3)
	s.store(size)
	s.awaitArrivals(faultAt)

	undo := fault(s, slices.Index(s.names[:], s.arrivals.get().lastSender))
	isHit = s.arrivals.get().messages < s.stored && s.waiting() > 0
	undo()

	s.awaitArrivals(s.stored)
	s.Await("an empty outbox", func() (any, bool) {
		waiting := s.waiting()
		return waiting, waiting == 0
	})
	return isHit
}

func (s *shop) store(n int) {
	tx := killtest.Must(s.db.BeginTx(s.Context(), nil))
	ctx := outbox.InTx(s.Context(), tx)

	messages := make([]*message.Message, n)
	for i := range messages {
		key := s.Random.IntN(len(s.numbers))
		s.numbers[key]++
		messages[i] = message.NewMessageWithContext(ctx, fmt.Sprintf("%d/%d", key, s.numbers[key]), []byte("{}"))
	}

	require.NoError(s, s.publisher.Publish(s.topic, messages...))
	require.NoError(s, tx.Commit())
	s.stored += n
}

func (s *shop) kill(forwarder int) (undo func()) {
	s.processes[forwarder].Kill()
	return func() {
		s.takeOver(forwarder)
		s.start(forwarder)
	}
}

// freeze lets the forwarder wake up with messages that the other instance has sent since.
func (s *shop) freeze(forwarder int) (undo func()) {
	resume := s.processes[forwarder].Pause()
	return func() {
		s.takeOver(forwarder)
		resume()
	}
}

// cutDatabase lets the forwarder go on with the messages that it has, while the other instance sends them too.
func (s *shop) cutDatabase(forwarder int) (undo func()) {
	s.command(forwarder, "cut-database")
	return func() {
		s.takeOver(forwarder)
		s.command(forwarder, "restore")
	}
}

func (s *shop) cutBroker(int) (undo func()) {
	failures := func() int { return s.processes[0].Reports("failed") + s.processes[1].Reports("failed") }
	before := failures()
	for i := range s.processes {
		s.command(i, "cut-broker")
	}

	return func() {
		s.AwaitTrue("a call to fail", func() bool { return failures() > before || s.waiting() == 0 })
		for i := range s.processes {
			s.command(i, "restore")
		}
	}
}

// takeOver ends a forwarder's sessions and its lease without waiting for them to time out. It returns
// once half of the remaining messages have arrived.
func (s *shop) takeOver(forwarder int) {
	s.Exec(s.db, "select pg_terminate_backend(pid) from pg_stat_activity where application_name = '"+s.names[forwarder]+"'")
	s.Exec(s.db, "update idempotency_outbox set metadata = '{}' where metadata ->> 'leased_until' is not null")
	s.awaitArrivals((s.arrivals.get().messages + s.stored) / 2)
}

func (s *shop) command(i int, line string) {
	process := s.processes[i]
	before := process.Reports("obeyed")
	process.Send(line)
	s.AwaitTrue(line, func() bool { return process.Reports("obeyed") > before })
}

func (s *shop) waiting() int { return s.Count(s.db, "select count(*) from idempotency_outbox") }

func (s *shop) awaitArrivals(n int) {
	s.AwaitCount("messages", n, func() int { return s.arrivals.get().messages })
}

// arrivals checks the messages in the order in which the broker has stored them.
type arrivals struct {
	run *killtest.Run

	// mu guards the fields below. latest has the highest number of each key.
	mu     sync.Mutex
	latest map[string]int
	totals totals
}

type totals struct {
	messages, duplicates int

	// lastSender has sent the last message that wasn't a duplicate.
	lastSender string
}

// watch reads a topic until the test ends.
func watch(run *killtest.Run, broker, topic string) *arrivals {
	a := &arrivals{run: run, latest: make(map[string]int)}

	if broker == "rabbitmq" {
		channel := run.NewQueues(brokers.QuorumQueue(), topic)
		require.NoError(run, channel.QueueBind(topic, "", topic, false, nil))
		deliveries := killtest.Must(channel.Consume(topic, "", true, false, false, false, nil))
		go func() {
			for delivery := range deliveries {
				a.add(killtest.Must(amqpmessage.Marshaler{}.Unmarshal(delivery)))
			}
		}()
		return a
	}

	consumer := killtest.Must(sarama.NewConsumer(kafkaAddresses(), nil))
	run.Cleanup(func() { require.NoError(run, consumer.Close()) })
	for _, id := range killtest.Must(consumer.Partitions(topic)) {
		partition := killtest.Must(consumer.ConsumePartition(topic, id, sarama.OffsetOldest))
		run.Cleanup(partition.AsyncClose)
		go func() {
			for record := range partition.Messages() {
				a.add(killtest.Must(kafka.DefaultMarshaler{}.Unmarshal(record)))
			}
		}()
	}
	return a
}

func (a *arrivals) add(msg *message.Message) {
	key, text, _ := strings.Cut(msg.UUID, "/")
	number := killtest.Must(strconv.Atoi(text))

	a.mu.Lock()
	defer a.mu.Unlock()

	if number <= a.latest[key] {
		a.totals.duplicates++
		return
	}
	if number != a.latest[key]+1 {
		a.run.Errorf("message %s has arrived before %s/%d", msg.UUID, key, a.latest[key]+1)
	}

	a.latest[key] = number
	a.totals.messages++
	a.totals.lastSender = msg.Metadata.Get("sender")
}

func (a *arrivals) get() totals {
	a.mu.Lock()
	defer a.mu.Unlock()

	return a.totals
}
