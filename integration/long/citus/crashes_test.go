package citus_test

import (
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

const keys, backlog, eventsACrash, effectsAnEvent = 300, 300, 150, 5

func TestCrashesLoseAndDoubleNothing(t *testing.T) {
	for _, store := range stores {
		t.Run(store, func(t *testing.T) {
			s := newScene(newCluster(t, store, true))

			for s.crashes < s.Kills {
				s.crashUnderLoad()
			}
			s.finish()

			for _, kind := range []string{"single", "batch"} {
				s.Judge(s.good(), "select event_key, number from effect where kind = '"+kind+"' order by id", s.admin)
			}
			for _, kind := range []string{"returned", "outbox", "named"} {
				s.Judge(s.good(), "select event_key || '/' || number, 0 from effect where kind = '"+kind+"'", s.admin)
			}
			require.Equal(t, s.fates[pays], s.Count(s.admin, "select count(answer) from idempotency_call"))
			require.Positive(t, s.Count(s.admin, "select count(*) from effect where kind = 'batch' and batch_size > 1"), "no batch has formed")
		})
	}
}

// This is the control. Only some crashes fall between the two commits, so it goes on until one has.
func TestCrashesDoubleEventsWithoutTheStatements(t *testing.T) {
	const doubled = "select coalesce(sum(n - 1), 0) from (select count(*) as n from effect group by event_key, number, kind) copies"
	s := newScene(newCluster(t, "postgres", false))

	for s.crashes < s.Kills || s.Count(s.admin, doubled) == 0 {
		require.Less(t, s.crashes, s.Kills+200, "the crashes miss the commits, so the other test proves nothing")
		s.crashUnderLoad()
	}
	s.finish()

	t.Logf("%d effects were doubled", s.Count(s.admin, doubled))
}

// scene is the producer and the person on call.
type scene struct {
	cluster
	fleet     *killtest.Fleet
	publisher message.Publisher

	fates                                  map[string]int
	events, duplicates, discarded, crashes int
}

func newScene(c cluster) *scene {
	servers.Address(c, servers.Kafka)
	subscriber := c.service.subscriber("setup")
	require.NoError(c, errors.Join(subscriber.SubscribeInitialize(c.service.Topic), subscriber.SubscribeInitialize(c.service.sentTopic()), subscriber.Close()))
	s := &scene{cluster: c, publisher: killtest.Must(kafka.Publisher()), fates: make(map[string]int)}
	c.Cleanup(func() { require.NoError(c, s.publisher.Close()) })
	var calls sync.Map
	s.fleet = c.StartFleet(2, c.service, func(_, eventID string) {
		if _, isRepeated := calls.LoadOrStore(eventID, true); isRepeated {
			c.Errorf("the call of event %s was made twice", eventID)
		}
	})
	return s
}

// crashUnderLoad crashes the coordinator and a worker in turn. After every 5th crash, it kills an instance of the service.
func (s *scene) crashUnderLoad() {
	const singles = "select count(*) from effect where kind = 'single'"
	p := s.service.open(s.Context(), watermill.NopLogger{})
	defer p.close()
	s.purge(p)
	s.readPage(p, "")
	s.AwaitCount("more events", s.Count(s.admin, singles)+eventsACrash, func() int {
		s.discardHopeless(p)
		done := s.Count(s.admin, singles)
		for s.good() < done+backlog {
			s.publish()
		}
		return done
	})

	s.crash(s.crashes%2 == 0)
	if s.crashes++; s.crashes%5 == 0 {
		s.fleet.ReplaceAny()
	}
}

// finish waits until the library and Citus have nothing left to do.
func (s *scene) finish() {
	p := s.service.open(s.Context(), watermill.NopLogger{})
	defer p.close()
	s.Await("the last events", func() (any, bool) {
		s.discardHopeless(p)
		missing := effectsAnEvent*s.good() - s.Count(s.admin, "select count(*) from (select distinct event_key, number, kind from effect) once")
		// A doubled effect appears only when its event is redelivered, and until then it has no claim.
		unclaimed := effectsAnEvent*s.good() + 2*s.fates[hopeless] - s.Count(s.admin, "select count(*) from idempotency_claim")
		stored := s.Count(s.admin, `select (select count(*) from idempotency_parked) + (select count(*) from idempotency_outbox)
			+ (select count(*) from idempotency_billing_outbox)`)
		prepared := s.Count(s.admin, "select sum(result::int) from run_command_on_workers('select count(*) from pg_prepared_xacts')")
		return fmt.Sprintf("%d missing, %d unclaimed, %d stored, %d prepared", missing, unclaimed, stored, prepared), max(missing, unclaimed, stored, prepared) == 0
	})
	for _, instance := range s.fleet.Processes {
		instance.Stop()
	}
	s.Logf("%d events (%d hopeless, %d flaky, %d with a call) and %d duplicates; %d crashes of the coordinator, %d of a worker, %d kills of the service",
		s.events, s.fates[hopeless], s.fates[flaky], s.fates[pays], s.duplicates, (s.crashes+1)/2, s.crashes/2, s.crashes/5)
	require.Equal(s, 2*s.fates[hopeless], s.discarded)
	require.Contains(s, s.readPage(p, "event=E-1"), s.service.Topic)
}

func (s *scene) good() int { return s.events - s.fates[hopeless] }

// publish sends the next event, and one time in ten a duplicate. Low ordering keys are much more frequent than high ones.
func (s *scene) publish() {
	s.events++
	key := s.Random.IntN(1 + s.Random.IntN(1+s.Random.IntN(keys)))
	fate := map[int]string{10: pays, 30: flaky, 50: pays, 70: hopeless, 90: pays}[s.events%100]
	s.fates[fate]++
	msg := message.NewMessage(fmt.Sprint("E-", s.events), fmt.Appendf(nil, "%d, %d", key, s.events))
	msg.Metadata = message.Metadata{brokers.KeyMetadata: strconv.Itoa(key), "fate": fate}
	copies := []*message.Message{msg}
	if s.Random.IntN(10) == 0 {
		copies = append(copies, msg.Copy())
		s.duplicates++
	}
	require.NoError(s, s.publisher.Publish(s.service.Topic, copies...))
}

// discardHopeless fails the test if any other event waits for a person.
func (s *scene) discardHopeless(p parts) {
	table := killtest.Must(parking.TableOf(p.store))
	for _, event := range killtest.Must(table.List(s.Context(), parking.Query{Limit: 1000})) {
		if event.State == parking.Stuck {
			require.Contains(s, event.Error, errHopeless.Error())
			s.readPage(p, fmt.Sprint("parked=", event.ID))
			s.discarded += int(killtest.Must(table.Discard(s.Context(), event.ID)))
		}
	}
}

func (s *scene) purge(p parts) {
	s.Exec(s.admin, `insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at)
		select 'single', 'old-' || n, '', now() - interval '2 days' from generate_series(1, 100) n`)
	require.EqualValues(s, 100, killtest.Must(p.store.Purge(s.Context(), "single", 24*time.Hour)))
}

// readPage may need several attempts, because the page leaves out what a slow machine cannot read in time.
func (s *scene) readPage(p parts, query string) (text string) {
	s.AwaitTrue("the whole page /?"+query, func() bool {
		page := httptest.NewRecorder()
		operator.Handler(p.store, nil).ServeHTTP(page, httptest.NewRequestWithContext(s.Context(), http.MethodGet, "/?"+query, nil))
		text = page.Body.String()
		return page.Code == http.StatusOK && !strings.Contains(html.UnescapeString(text), "couldn't be read")
	})
	return text
}
