// Package delays kills a service that sends delayed messages, while the last release forwards the
// same outbox without WithDelays. It needs Kafka, RabbitMQ and faketime, and starts its own
// PostgreSQL and MariaDB.
package delays_test

import (
	"crypto/rand"
	"database/sql"
	"strconv"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

const (
	instances      = 2
	copiesPerOrder = 2

	// With the default number of kills, a test has eight rounds and 1,000 orders.
	defaultKills   = 7
	ordersPerRound = 125
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)

	// Sarama's metrics have one goroutine for the whole process.
	leaktest.Main(m, goleak.IgnoreAnyFunction("github.com/rcrowley/go-metrics.(*meterArbiter).tick"))
}

//nolint:tparallel // The servers and the service get their clocks from the environment.
func TestDelayedMessagesTakeEffectOnceAndNeverEarly(t *testing.T) {
	killtest.NeedBrokers(t)
	releaseProgram := buildRelease(t)

	// The outbox rounds the skew to seconds, and both of these round toward an earlier due time.
	postgreSQL := startPostgreSQL(t, 17*time.Minute+450*time.Millisecond)
	mariaDB := startMariaDB(t, -17*time.Minute+450*time.Millisecond)
	t.Setenv("TZ", serviceZone)

	for name, test := range map[string]struct {
		server  server
		service service
	}{
		"PostgreSQL/Kafka":        {postgreSQL, service{Broker: "kafka"}},
		"MariaDB/RabbitMQWithKey": {mariaDB, service{Broker: "rabbitmq", IsKeyed: true}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newShop(killtest.Begin(t, defaultKills), test.server, test.service)
			startRelease(s.Run, releaseProgram, s.service)

			s.killWhileForwarding()
			s.killWhileHandling()

			// A dead forwarder's lease holds messages back, which could hide an early one. So the
			// last round runs undisturbed.
			s.awaitReminders()
			s.placeOrders()
			s.awaitReminders()

			s.requireOnceAndNeverEarly()
		})
	}
}

// shop sends orders to a service and reads its database.
type shop struct {
	*killtest.Run

	service  service
	db       *sql.DB
	producer message.Publisher
	orders   int
}

func newShop(run *killtest.Run, on server, s service) *shop {
	run.Poll = 100 * time.Millisecond

	s.Driver = on.driver
	s.Database = on.newDatabase(run)
	db := run.Open(s.Driver, s.Database)
	on.requireSkew(run, db)
	for _, statement := range serviceTables {
		run.Exec(db, statement)
	}

	s.OrdersTopic = newTopic(run, s.Broker)
	s.RemindersTopic = newTopic(run, s.Broker)
	producer := killtest.Must(brokers.All[s.Broker].Publisher())
	run.Cleanup(func() { require.NoError(run, producer.Close()) })

	return &shop{Run: run, service: s, db: db, producer: producer}
}

func newTopic(run *killtest.Run, broker string) string {
	topic := killtest.NewName()
	if broker == "rabbitmq" {
		run.NewQueues(brokers.QuorumQueue(), topic)
		return topic
	}

	// The subscriber's constructor creates the topic.
	subscriber := killtest.Must(brokers.All[broker].Subscriber(topic, instances))
	require.NoError(run, subscriber.Close())
	return topic
}

// killWhileForwarding kills the only instance between sending a reminder and deleting it. That
// leaves the release alone with the tables, so it has to send the reminder again.
func (s *shop) killWhileForwarding() {
	stalling := s.service
	stalling.Stalls = true
	process := s.Start(stalling, nil)

	s.placeOrders()
	for !s.awaitStall(process) {
		s.placeOrders()
	}
	process.Kill()

	s.awaitZero("select count(*) from idempotency_outbox")
}

// awaitStall returns false if the release has been first to forward every reminder.
func (s *shop) awaitStall(process *killtest.Process) bool {
	s.Await("the forwarder to stall", func() (any, bool) {
		reminders := s.Count(s.db, "select count(*) from reminders")
		return reminders, process.Reports("stalled") > 0 || reminders >= s.orders
	})
	return process.Reports("stalled") > 0
}

// killWhileHandling kills an instance partway through each round of orders, while the reminders of
// earlier rounds fall due. It leaves the instances running.
func (s *shop) killWhileHandling() {
	fleet := s.StartFleet(instances, s.service, nil)
	for range s.Kills - 1 {
		killAt := s.orders + 1 + s.Random.IntN(ordersPerRound/2)
		sending := s.startOrders()
		s.AwaitQuery(s.db, killAt, "select count(*) from orders")
		fleet.ReplaceAny()
		require.NoError(s, sending.Wait())
	}
}

func (s *shop) placeOrders() {
	require.NoError(s, s.startOrders().Wait())
}

// startOrders sends a round of orders in the background, with a goroutine for each copy.
func (s *shop) startOrders() *errgroup.Group {
	var sending errgroup.Group
	for range copiesPerOrder {
		orders := make([]*message.Message, ordersPerRound)
		for i := range orders {
			id := strconv.Itoa(s.orders + i)
			orders[i] = message.NewMessage(id, []byte(id))
			orders[i].Metadata.Set("copy_id", rand.Text())
		}
		sending.Go(func() error { return s.producer.Publish(s.service.OrdersTopic, orders...) })
	}

	s.orders += ordersPerRound
	return &sending
}

func (s *shop) awaitReminders() {
	s.AwaitQuery(s.db, s.orders*copiesPerOrder, "select count(distinct copy_id) from order_deliveries")
	s.AwaitQuery(s.db, s.orders, "select count(distinct order_id) from reminder_deliveries")
	s.awaitZero("select count(*) from idempotency_outbox_delayed")
	s.awaitZero("select count(*) from idempotency_outbox")
}

func (s *shop) awaitZero(query string) {
	s.Await("zero from "+query, func() (any, bool) {
		count := s.Count(s.db, query)
		return count, count == 0
	})
}

func (s *shop) requireOnceAndNeverEarly() {
	const countDeliveries = "select count(*) from reminder_deliveries"
	duplicates := s.Count(s.db, countDeliveries) - s.orders
	fromRelease := s.Count(s.db, countDeliveries+" where sender = 'release'")
	closest := time.Duration(s.Count(s.db, "select min(late_us) from reminder_deliveries")) * time.Microsecond
	s.Logf("%d duplicate reminders, %d sent by the release, each at least %s late", duplicates, fromRelease, closest)

	s.Judge(s.orders, "select id, 0 from orders", s.db)
	s.Judge(s.orders, "select order_id, 0 from reminders", s.db)
	require.Zero(s, s.Count(s.db, countDeliveries+" where late_us < 0"), "early reminders")

	require.Positive(s, duplicates)
	require.Positive(s, fromRelease)
}
