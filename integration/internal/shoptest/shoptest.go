// Package shoptest runs a whole service on a broker: router, middleware and PostgreSQL. Its scenarios break connections, kill
// processes and stop routers. Then they count what the database has committed and what the broker would deliver again.
//
// The service is wired as users wire it: with Install, a PoisonQueue that takes every error, and no Retry.
package shoptest

import (
	"os"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Broker carries the messages of a test.
type Broker interface {
	// Create makes a topic. The test deletes it.
	Create(t *testing.T, topic string)
	Publisher(t *testing.T) message.Publisher
	// Subscriber returns a consumer. All consumers of a topic share its messages.
	Subscriber(t *testing.T, topic string) message.Subscriber
	// Unacked returns how many messages the broker would deliver again if all consumers were gone.
	Unacked(t *testing.T, topic string) int
}

// Adapter connects Watermill to a broker.
type Adapter struct {
	Name string
	// Server is the name that integration/services/start.sh knows. It is empty if the events end with the process.
	Server string
	Open   func(t *testing.T, p Place) Broker `json:"-"`
	// Repository is how the service writes in the scenario with kills. The default is pgx.
	Repository string

	// Blocks means that an event holds up those behind it until it is acked.
	Blocks bool
	// IgnoresDeadline means that only the end of a consumer makes the broker redeliver its events.
	IgnoresDeadline bool
	// MissesKills means that the events of a killed consumer wait for their deadline.
	MissesKills bool
	// RacesAtRestart means that the adapter has a data race when it reconnects. A folder that runs without the race detector must
	// call [Restart] for it.
	RacesAtRestart bool
}

// addresses has the variable with the address of each server.
var addresses = map[string]servers.Server{
	"kafka": servers.Kafka, "rabbitmq": servers.RabbitMQ, "nats": servers.NATS, "redis": servers.Redis, "postgres": servers.PostgreSQL,
}

// scenarios are what happens to a service in production.
var scenarios = []struct {
	name   string
	run    func(t *testing.T, s *Shop)
	change func(p *Place)
	// needsServer leaves out GoChannel, whose events end with the process, and which redelivers only after a nack.
	needsServer bool
}{
	{name: "Failures", run: testFailures},
	{name: "BrokenEvent", run: testBrokenEvent, change: setShortDeadline},
	{name: "Parking", run: testParking},
	{name: "SlowHandler", run: testSlowHandler, change: setShortDeadline, needsServer: true},
	{name: "DatabaseOutage", run: testDatabaseOutage, change: setShortDeadline},
	{name: "PublisherOutage", run: testPublisherOutage, change: setShortDeadline},
	{name: "Shutdown", run: testShutdown, change: setShortDeadline},
	{name: "Kill", run: testKills, change: prepareKills, needsServer: true},
}

// Run runs each scenario on each adapter. The test must have the name TestBrokers, because instances that are killed run it again.
func Run(t *testing.T, adapters ...Adapter) {
	t.Helper()
	if spec := os.Getenv(crashVariable); spec != "" {
		runUntilCrash(t, spec, adapters)
	}
	restarts := make(map[string][]Adapter)
	for _, a := range adapters {
		for _, scenario := range scenarios {
			if a.Server == "" && scenario.needsServer {
				continue
			}
			t.Run(scenario.name+"/"+a.Name, func(t *testing.T) {
				t.Parallel()
				scenario.run(t, Setup(t, a, scenario.change))
			})
		}
		if a.Server != "" && !a.RacesAtRestart {
			restarts[a.Server] = append(restarts[a.Server], a)
		}
	}
	for server, users := range restarts {
		t.Run("Restart/"+server, func(t *testing.T) {
			t.Parallel()
			Restart(t, server, users...)
		})
	}
}

// setShortDeadline makes the broker redeliver events that are still in progress. No scenario has to beat the deadline.
func setShortDeadline(p *Place) { p.AckDeadline = time.Second }
