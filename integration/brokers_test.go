package integration_test

import (
	"cmp"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// broker carries the messages of a test.
type broker interface {
	// create makes a topic. The test deletes it.
	create(t *testing.T, topic string)
	publisher(t *testing.T) message.Publisher
	// subscriber returns a consumer. All consumers of a topic share its messages.
	subscriber(t *testing.T, topic string) message.Subscriber
	// unacked returns how many messages the broker would deliver again if all consumers were gone.
	unacked(t *testing.T, topic string) int
}

const (
	goChannel      = "GoChannel"
	kafkaName      = "Kafka"
	kafkaParallel  = "KafkaParallel"
	rabbitMQ       = "RabbitMQ"
	rabbitMQQuorum = "RabbitMQQuorum"
	rabbitMQ3      = "RabbitMQ3"
	watermillSQL   = "WatermillSQL"
	watermillSQL4  = "WatermillSQL4"
	natsName       = "NATS"
	redisName      = "Redis"
)

// adapter connects Watermill to a broker.
type adapter struct {
	name   string // in the table
	server string // as integration/services/start.sh calls it
	open   func(t *testing.T, p place) broker
	// blocks says that an event holds up those behind it until it is acked.
	blocks bool
}

var brokers = map[string]adapter{
	goChannel:      {name: "GoChannel", open: newGoChannel},
	kafkaName:      {name: "Kafka, watermill-kafka 3", server: "kafka", open: newKafka, blocks: true},
	kafkaParallel:  {name: "Kafka, `kafkamessage.Parallel`", server: "kafka", open: newParallelKafka},
	rabbitMQ:       {name: "RabbitMQ, watermill-amqp 2", server: "rabbitmq", open: newRabbit, blocks: true},
	rabbitMQQuorum: {name: "RabbitMQ, `amqpmessage.ParallelByKey`", server: "rabbitmq", open: newQuorumRabbit},
	rabbitMQ3:      {name: "RabbitMQ, watermill-amqp 3", server: "rabbitmq", open: newRabbit3, blocks: true},
	watermillSQL:   {name: "PostgreSQL, watermill-sql 3", server: "postgres", open: newSQL, blocks: true},
	watermillSQL4:  {name: "PostgreSQL, watermill-sql 4", server: "postgres", open: newSQL4, blocks: true},
	natsName:       {name: "NATS JetStream, watermill-nats 2", server: "nats", open: newNATS},
	redisName:      {name: "Redis Streams, watermill-redisstream", server: "redis", open: newRedis, blocks: true},
}

// addresses are the variables with the addresses of servers.
var addresses = map[string]string{
	"kafka": "IDEMPOTENCY_KAFKA_BROKERS", "rabbitmq": "IDEMPOTENCY_AMQP_URL", "nats": "IDEMPOTENCY_NATS_URL", "redis": "IDEMPOTENCY_REDIS_URL",
	"postgres": pgtest.URLVariable, "postgres18": pgtest.URL18Variable,
}

// address returns the address of a server. Without one the test fails; under -short it is skipped.
func address(t *testing.T, server string) string {
	t.Helper()
	if server == "" {
		return ""
	}
	if testing.Short() {
		t.Skip("needs a broker: not run with -short")
	}
	value := os.Getenv(addresses[server])
	if value == "" {
		t.Fatalf("%s is not set; run integration/services/start.sh and then: . .services/env", addresses[server])
	}
	return value
}

// scenario is something that happens to a service in production.
type scenario struct {
	name string
	run  func(t *testing.T, s *shop)
	// change configures the broker and the service.
	change func(p *place)
}

var scenarios = []scenario{
	{name: "Failures", run: testFailures},
	{name: "BrokenEvent", run: testBrokenEvent, change: setShortDeadline},
	{name: "Parking", run: testParking},
	{name: "SlowHandler", run: testSlowHandler, change: setShortDeadline},
	{name: "DatabaseOutage", run: testDatabaseOutage, change: setShortDeadline},
	{name: "PublisherOutage", run: testPublisherOutage, change: setShortDeadline},
	{name: "Shutdown", run: testShutdown, change: setShortDeadline},
	{name: "Kill", run: testKills, change: useTypicalRepository},
	{name: restart},
}

// restart needs a server of its own, see [testRestarts].
const restart = "Restart"

// isLeftOut reports whether a broker cannot have a scenario. GoChannel's events end with the process, and it redelivers only after a nack.
func isLeftOut(scenario, broker string) bool {
	return broker == goChannel && slices.Contains([]string{"SlowHandler", "Kill", restart}, scenario)
}

// withoutRace ends the names of the tests that the Makefile runs without the race detector.
const withoutRace = "WithoutRace"

// raceSuffix returns [withoutRace] if the adapter has a data race of its own in a scenario. watermill-amqp has one when it reconnects,
// and watermill-nats when an event arrives while it closes, which can happen at the end of any scenario.
func raceSuffix(scenario, broker string) string {
	if scenario == restart && (broker == rabbitMQ || broker == rabbitMQ3) || broker == natsName {
		return withoutRace
	}
	return ""
}

func skipRaceOfAdapter(t *testing.T) {
	t.Helper()
	info, _ := debug.ReadBuildInfo()
	if strings.HasSuffix(t.Name(), withoutRace) && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		t.Skip("the adapter has a data race: make test-rest runs this test without the race detector")
	}
}

func setShortDeadline(p *place) { p.AckDeadline = time.Second }

// TestBrokers runs each scenario on each broker. With -v it logs the results as a table.
func TestBrokers(t *testing.T) {
	t.Parallel()
	if spec := os.Getenv(crashVariable); spec != "" {
		runUntilCrash(t, spec)
	}
	r := &results{cells: make(map[[2]string]string)}
	t.Cleanup(func() { t.Log("\n" + r.table()) })
	for _, scenario := range scenarios {
		t.Run(scenario.name, func(t *testing.T) {
			t.Parallel()
			if scenario.name == restart {
				testRestarts(t, r)
				return
			}
			for broker := range brokers {
				if isLeftOut(scenario.name, broker) {
					continue
				}
				t.Run(broker+raceSuffix(scenario.name, broker), func(t *testing.T) {
					t.Parallel()
					skipRaceOfAdapter(t)
					r.note(t, scenario.name, broker)
					scenario.run(t, setup(t, broker, scenario.change))
				})
			}
		})
	}
}

// results are what became of scenarios, by scenario and broker.
type results struct {
	mu    sync.Mutex
	cells map[[2]string]string
}

// note waits for the end of a test.
func (r *results) note(t *testing.T, scenario, broker string) {
	t.Helper()
	t.Cleanup(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		switch {
		case t.Failed():
			r.cells[[2]string{scenario, broker}] = "no"
		case scenario == "BrokenEvent" && brokers[broker].blocks:
			r.cells[[2]string{scenario, broker}] = "others wait"
		default:
			r.cells[[2]string{scenario, broker}] = "yes"
		}
	})
}

// table returns the results in Markdown.
func (r *results) table() string {
	var table strings.Builder
	table.WriteString("| |")
	for _, scenario := range scenarios {
		table.WriteString(" " + scenario.name + " |")
	}
	table.WriteString("\n|---|" + strings.Repeat("---|", len(scenarios)))
	names := slices.SortedFunc(maps.Keys(brokers), func(a, b string) int { return strings.Compare(brokers[a].name, brokers[b].name) })
	for _, broker := range names {
		table.WriteString("\n| " + brokers[broker].name + " |")
		for _, scenario := range scenarios {
			table.WriteString(" " + cmp.Or(r.cells[[2]string{scenario.name, broker}], "–") + " |")
		}
	}
	return table.String()
}
