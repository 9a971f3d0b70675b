package releases

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/installtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	// The events are numbered across all keys. Event 0 is parked until the end, with all later events of its key.
	shippingKeys = 10

	// otherSuffix gives the release's groups and queues names that NewPubSub wouldn't choose.
	otherSuffix = "-v1"
)

// TestSetup runs testdata/setup, which the last release wires with its manual's recipes, and the checkout with NewPubSub and outbox.Open.
func TestSetup(t *testing.T) {
	t.Parallel()
	user := installtest.NewUser(t, root)
	p := program{user.NewProgram(t), "testdata/setup", user.Commit}
	release := p.build(t, lastRelease, "shipping.go", "recipes.go")
	checkout := p.build(t, user.Commit, "shipping.go", "pubsub.go")

	for name, scenario := range map[string]func(s *shipping){
		"ThereAndBack":               func(s *shipping) { s.thereAndBack(release, checkout) },
		"ThereAndBack/OutboxInOrder": func(s *shipping) { s.thereAndBack(release, checkout, "-in-order") },
		"OtherNames":                 func(s *shipping) { s.refuseOtherNames(release, checkout) },
	} {
		for broker := range brokers.PubSubs {
			t.Run(name+"/"+broker, func(t *testing.T) {
				t.Parallel()
				s := newShipping(t, broker)

				scenario(s)

				s.finish()
			})
		}
	}

	t.Run("ThereAndBack/KeptQueues/rabbitmq", func(t *testing.T) {
		t.Parallel()
		s := newShipping(t, "rabbitmq")
		s.suffix = otherSuffix

		s.thereAndBack(release, checkout)

		s.finish()
	})
}

// shipping has the database, topics and traffic of testdata/setup.
type shipping struct {
	*killtest.Run

	broker brokers.PubSub
	db     *sql.DB
	prefix string
	args   []string

	// suffix ends the names of the queues that both versions use.
	suffix string

	producer    message.Publisher
	stopTraffic func()

	// events belongs to the traffic's goroutine until that has stopped.
	events int
}

func newShipping(t *testing.T, broker string) *shipping {
	t.Helper()
	s := &shipping{Run: killtest.Begin(t, 0), broker: brokers.PubSubs[broker], prefix: killtest.NewName() + "."}

	address := createPostgreSQL(t)
	s.args = []string{"-broker", broker, "-database", address, "-prefix", s.prefix}
	s.db = s.Open("pgx", address)
	s.Exec(s.db, "create table effect (id bigserial, handler text, wiring text, event_key text, number int, event_id text, partition int)")
	s.Exec(s.db, "create table bug as select '0' as event_id")

	s.broker.Prepare(t, s.prefix+"orders", s.prefix+"create-label", s.prefix+"create-label"+otherSuffix)
	s.broker.Prepare(t, s.prefix+"labels", s.prefix+"book-pickup", s.prefix+"book-pickup"+otherSuffix)
	s.producer = killtest.Must(brokers.Keyed[broker].Publisher())
	t.Cleanup(func() { require.NoError(t, s.producer.Close()) })
	return s
}

// thereAndBack deploys the checkout and rolls it back, with both versions running for a while each time.
func (s *shipping) thereAndBack(release, checkout binary, releaseArgs ...string) {
	old := s.start(release, releaseArgs...)
	s.startTraffic()
	s.awaitWork(1, "recipes")
	s.AwaitQuery(s.db, 2, "select count(*) from idempotency_parked")

	current := s.start(checkout)
	s.awaitWork(2, "%")
	old.stop(s.T)
	s.awaitWork(1, "pubsub")

	s.start(release, releaseArgs...)
	s.awaitWork(2, "%")
	current.stop(s.T)
	s.awaitWork(1, "recipes")
}

// refuseOtherNames tries twice, since a first attempt that left a group or queue behind would let the second one through.
func (s *shipping) refuseOtherNames(release, checkout binary) {
	s.start(release, "-suffix", otherSuffix)
	s.startTraffic()
	s.AwaitQuery(s.db, 2, "select count(distinct handler) from effect")

	for range 2 {
		instance := checkout.start(s.T, nil, s.args...)
		line := instance.read(s.T)
		s.Log(line)
		require.Regexp(s, "^refused: .*"+s.prefix+"(create-label|book-pickup)", line)
		instance.stop(s.T)
	}

	require.False(s, s.broker.Exists(s.T, s.prefix+"orders", s.prefix+"create-label"))
	require.False(s, s.broker.Exists(s.T, s.prefix+"labels", s.prefix+"book-pickup"))
}

// finish releases the parked events, and judges all the effects.
func (s *shipping) finish() {
	s.stopTraffic()
	// These events follow every duplicate of their keys.
	for range shippingKeys {
		s.send(s.events)
		s.events++
	}

	require.Zero(s, s.Count(s.db, "select count(*) from effect where event_key = '0'"))
	s.Exec(s.db, "delete from bug")
	store := killtest.Must(sqlstore.New(s.Context(), s.db, sqlstore.PostgreSQL()))
	require.NoError(s, operator.Run(s.Context(), store, []string{"retry-all", "--yes", s.prefix + "create-label"}, nil, io.Discard))
	s.AwaitQuery(s.db, 2*s.events, "select count(distinct (handler, number)) from effect")

	for _, handler := range []string{"create-label", "book-pickup"} {
		s.Judge(s.events, "select event_key, number from effect where handler = '"+handler+"' order by id", s.db)
	}
	require.Equal(s, 2*shippingKeys, s.Count(s.db, "select count(distinct (handler, event_key, partition)) from effect"), "a key has moved")

	// Whichever version sent a label, it has to have the event ID that OutgoingID stands for.
	for n := range s.events {
		id := idempotency.ShortKey(fmt.Sprint(s.prefix, "create-label\x00", n, "\x00label-created"))
		require.Equal(s, n, s.Count(s.db, "select number from effect where event_id = '"+id+"'"))
	}
}

func (s *shipping) start(version binary, args ...string) *process {
	instance := version.start(s.T, nil, slices.Concat(s.args, []string{"-suffix", s.suffix}, args)...)
	require.Equal(s, "running", instance.read(s.T))
	return instance
}

// startTraffic sends new events, each followed by a duplicate of a random earlier one.
func (s *shipping) startTraffic() {
	s.stopTraffic = s.Repeat(func(ctx context.Context, random killtest.Random) {
		s.send(s.events)
		s.events++
		s.send(random.IntN(s.events))
		random.Sleep(ctx, 50*time.Millisecond)
	})
}

func (s *shipping) send(n int) {
	msg := message.NewMessage(fmt.Sprint(n), fmt.Append(nil, n))
	msg.Metadata.Set(brokers.KeyMetadata, fmt.Sprint(n%shippingKeys))
	if err := s.producer.Publish(s.prefix+"orders", msg); err != nil {
		s.Error(err)
	}
}

// awaitWork waits until so many instances use the groups or queues that the release has named, and each handler has processed more
// events with a wiring that matches the pattern.
func (s *shipping) awaitWork(instances int, wiring string) {
	for handler, topic := range map[string]string{"create-label": "orders", "book-pickup": "labels"} {
		s.broker.AwaitConsumers(s.T, s.prefix+topic, s.prefix+handler+s.suffix, instances)

		count := fmt.Sprintf("select count(*) from effect where handler = '%s' and wiring like '%s'", handler, wiring)
		s.AwaitQuery(s.db, s.Count(s.db, count)+2*shippingKeys, count)
	}
}
