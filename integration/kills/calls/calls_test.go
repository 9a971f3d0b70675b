// Package calls kills consumers while they call another service, and counts what that service has executed. The other service runs
// in the test and survives them. The package needs PostgreSQL and RabbitMQ.
package calls_test

import (
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[consumer](killtest.Fail)
	leaktest.Main(m)
}

// world is a provider, a broker, a database and the settings of the consumers.
type world struct {
	*killtest.Run
	*provider
	consumer  consumer
	pool      *pgxpool.Pool
	store     *postgres.Store
	publisher message.Publisher
	events    []string

	mu   sync.Mutex
	dead map[string]*message.Message // dead letters by event
}

func setup(run *killtest.Run, p *provider, c consumer) *world {
	c.Database = pgtest.URL(run) + "&search_path=" + pgtest.Schema(run)
	c.Queue, c.Kind, c.Provider = killtest.NewName(), p.kind, startProvider(run, p)
	w := &world{Run: run, provider: p, consumer: c, dead: make(map[string]*message.Message)}
	w.pool = pgtest.Open(run, killtest.Must(pgxpool.ParseConfig(c.Database)))
	require.NoError(w, postgres.Migrate(w.Context(), w.pool))
	w.store = killtest.Must(postgres.New(w.Context(), w.pool))
	killtest.Must(w.pool.Exec(w.Context(), "create table payment (id text primary key, charge int)"))

	w.NewQueues(nil, c.Queue, c.Queue+dead)
	w.publisher = killtest.Must(amqp.NewPublisher(brokerConfig(), watermill.NopLogger{}))
	subscriber := killtest.Must(amqp.NewSubscriber(brokerConfig(), watermill.NopLogger{}))
	letters := killtest.Must(subscriber.Subscribe(w.Context(), c.Queue+dead))
	var reader sync.WaitGroup
	reader.Go(func() {
		for msg := range letters {
			w.mu.Lock()
			w.dead[msg.UUID] = msg
			w.mu.Unlock()
			msg.Ack()
		}
	})
	w.Cleanup(func() {
		require.NoError(w, subscriber.Close())
		require.NoError(w, w.publisher.Close())
		reader.Wait()
	})
	return w
}

func (w *world) publish(eventIDs ...string) {
	for _, id := range eventIDs {
		require.NoError(w, w.publisher.Publish(w.consumer.Queue, message.NewMessage(id, nil)))
	}
	w.events = append(w.events, eventIDs...)
}

// processed returns the events that are committed.
func (w *world) processed() map[string]bool {
	var ids []string
	require.NoError(w, w.pool.QueryRow(w.Context(), "select coalesce(array_agg(event_id), '{}') from idempotency_claim").Scan(&ids))
	processed := make(map[string]bool)
	for _, id := range ids {
		processed[id] = true
	}
	return processed
}

// awaitFinished waits until n events are processed or dead letters.
func (w *world) awaitFinished(n int) {
	w.AwaitCount("finished events", n, func() int {
		finished := w.processed()
		w.mu.Lock()
		defer w.mu.Unlock()
		for id := range w.dead {
			finished[id] = true
		}
		return len(finished)
	})
}

// uncertain returns the payments that an operator sees as open, once no call is under way.
func (w *world) uncertain() (ids []string) {
	var calls []idempotency.CallRecord
	w.AwaitTrue("the end of all calls", func() bool {
		var err error
		calls, err = w.store.OpenCalls(w.Context(), "capture", 0, len(w.events))
		require.NoError(w, err)
		return !slices.ContainsFunc(calls, func(c idempotency.CallRecord) bool { return c.IsUnderWay })
	})
	for _, c := range calls {
		ids = append(ids, c.Key)
	}
	return ids
}

// settle does what a person does, who looks each uncertain payment up at the provider.
func (w *world) settle() {
	for _, id := range w.uncertain() {
		call := idempotency.CallID{Name: "capture", Key: id}
		if n := w.executed(id); n > 0 {
			existed, err := w.store.AnswerCall(w.Context(), call, fmt.Appendf(nil, `{"Charge":%d}`, n))
			require.NoError(w, err)
			require.True(w, existed)
			continue
		}
		deleted, err := w.store.ForgetCall(w.Context(), call)
		require.NoError(w, err)
		require.True(w, deleted)
	}
}

// redeliver publishes the dead letters again.
func (w *world) redeliver() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for id, letter := range w.dead {
		require.NoError(w, w.publisher.Publish(w.consumer.Queue, message.NewMessage(id, letter.Payload)))
	}
	clear(w.dead)
}

// reason returns why an event is a dead letter.
func (w *world) reason(eventID string) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	if letter := w.dead[eventID]; letter != nil {
		return letter.Metadata[middleware.ReasonForPoisonedKey]
	}
	return "it is not a dead letter"
}

// TestCrashPoints kills a consumer at each point of a call.
func TestCrashPoints(t *testing.T) {
	t.Parallel()
	for _, kind := range []kind{withKeys, noKeys} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			w := setup(killtest.Begin(t, 0), &provider{kind: kind}, consumer{InFlight: 1, Timeout: await.Patience, Points: true})
			points := []string{beforeIntent, neverExecuted, beforeExecution, afterExecution, beforeSave, beforeCommit, afterCommit}
			reached, killed := make(chan struct{}, len(points)), make(chan struct{}, len(points))
			defer close(killed)
			for i, point := range points {
				w.at(point, strconv.Itoa(i), func() {
					reached <- struct{}{}
					<-killed
				})
				w.publish(fmt.Sprint(i, "/placed"))
			}
			fleet := w.StartFleet(1, w.consumer, nil)
			for range points {
				await.Receive(t, reached)
				fleet.Processes[0].Kill()
				killed <- struct{}{}
				// No call may time out on a slow machine, but the lease of a killed consumer must expire soon.
				killtest.Must(w.pool.Exec(t.Context(), "update idempotency_call set held_until = least(held_until, now() + interval '3 s')"))
				fleet.Replace(0)
			}
			w.awaitFinished(len(w.events))

			var uncertain []string
			if kind == noKeys {
				uncertain = []string{"1", "2", "3", "4"} // killed between the intent and the answer
			}
			require.Equal(t, uncertain, w.uncertain())
			for i, point := range points {
				want := 1
				if kind == noKeys && point == neverExecuted {
					want = 0
				}
				require.Equal(t, want, w.executed(strconv.Itoa(i)), point)
			}
			w.settle()
			w.redeliver()
			w.requireAllPaidOnce()
		})
	}
}

func (w *world) requireAllPaidOnce() {
	w.AwaitCount("processed events", len(w.events), func() int { return len(w.processed()) })
	for _, id := range w.events {
		require.Equal(w, 1, w.executed(paymentOf(id)), id)
	}
	var payments int
	require.NoError(w, w.pool.QueryRow(w.Context(), "select count(*) from payment").Scan(&payments))
	require.Len(w, w.charges, payments)
}

// TestTwoInstances delivers two events for one payment to two consumers. The second one gets its event while the call of the
// first is under way.
func TestTwoInstances(t *testing.T) {
	t.Parallel()
	w := setup(killtest.Begin(t, 0), &provider{kind: noKeys}, consumer{InFlight: 1, Timeout: await.Patience, Points: true})
	isUnderWay, isAskedAgain := make(chan struct{}), make(chan struct{})
	w.at(beforeExecution, "1", func() {
		w.at(beforeIntent, "1", func() { close(isAskedAgain) })
		close(isUnderWay)
		select {
		case <-isAskedAgain:
		case <-t.Context().Done():
		}
	})
	w.Start(w.consumer, nil)
	w.publish("1/placed")
	await.Receive(t, isUnderWay)
	w.Start(w.consumer, nil)
	w.publish("1/confirmed")

	w.requireAllPaidOnce()
}

// TestKills kills consumers at random.
func TestKills(t *testing.T) {
	t.Parallel()
	for _, kind := range []kind{withKeys, noKeys, mail} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			w := setup(killtest.Begin(t, 6), &provider{kind: kind, faulty: 0.3, slow: 2 * time.Second}, consumer{InFlight: 4, Timeout: time.Second})
			operations := max(30, w.Kills*10/3)
			fleet := w.StartFleet(3, w.consumer, nil)
			for i := range operations {
				w.publish(fmt.Sprint(i, "/placed"), fmt.Sprint(i, "/confirmed"))
			}

			for i := range w.Kills { // The kills are spread evenly over the events.
				w.awaitFinished(i * len(w.events) / w.Kills)
				fleet.ReplaceAny()
			}
			w.awaitFinished(len(w.events))

			charges, uncertain := make(map[int]int), w.uncertain()
			for i := range operations {
				id := strconv.Itoa(i)
				n := w.executed(id)
				charges[n]++
				if kind != mail {
					require.LessOrEqual(t, n, 1, id)
				}
				if n == 0 && !slices.Contains(uncertain, id) {
					require.Contains(t, w.reason(id+"/placed"), "not executed", "payment %s is missing, and nobody can see it", id)
				}
			}
			t.Logf("%d operations, by number of charges: %v, uncertain: %d", operations, charges, len(uncertain))

			for len(w.processed()) < len(w.events) {
				if kind == noKeys {
					w.settle()
				}
				w.redeliver()
				w.awaitFinished(len(w.events))
			}
			for i := range operations {
				require.GreaterOrEqual(t, w.executed(strconv.Itoa(i)), 1)
				if kind != mail {
					require.Equal(t, 1, w.executed(strconv.Itoa(i)))
				}
			}
		})
	}
}
