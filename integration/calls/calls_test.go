package calls_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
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
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/proctest"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// patience is how long the tests wait for what must happen.
const patience = 2 * time.Minute

// world is a provider, a broker, a database and consumers that come and go.
type world struct {
	consumer
	*provider
	pool      *pgxpool.Pool
	store     *postgres.Store
	publisher message.Publisher
	events    []string

	mu        sync.Mutex
	consumers map[int]*exec.Cmd           // by process ID
	dead      map[string]*message.Message // dead letters by event
}

func setup(t *testing.T, p *provider, c consumer) *world {
	t.Helper()
	schema := pgtest.Schema(t)
	c.Schema, c.Queue, c.Kind, c.Provider = schema, schema, p.kind, startProvider(t, p)
	w := &world{consumer: c, provider: p, consumers: make(map[int]*exec.Cmd), dead: make(map[string]*message.Message)}

	config, err := pgxpool.ParseConfig(pgtest.URL(t) + "&search_path=" + schema)
	require.NoError(t, err)
	config.MaxConns = 2
	w.pool = pgtest.Open(t, config)
	require.NoError(t, postgres.Migrate(t.Context(), w.pool))
	w.store, err = postgres.New(t.Context(), w.pool)
	require.NoError(t, err)
	_, err = w.pool.Exec(t.Context(), "create table payment (id text primary key, charge int)")
	require.NoError(t, err)

	w.connect(t)
	t.Cleanup(func() {
		for pid := range w.running() {
			w.kill(t, pid)
		}
	})
	return w
}

// connect makes the queues and collects dead letters.
func (w *world) connect(t *testing.T) {
	t.Helper()
	publisher, err := amqp.NewPublisher(brokerConfig(), watermill.NopLogger{})
	require.NoError(t, err)
	w.publisher = publisher
	subscriber, err := amqp.NewSubscriber(brokerConfig(), watermill.NopLogger{})
	require.NoError(t, err)
	require.NoError(t, subscriber.SubscribeInitialize(w.Queue))
	letters, err := subscriber.Subscribe(t.Context(), w.Queue+".dead")
	require.NoError(t, err)
	var reader sync.WaitGroup
	reader.Go(func() {
		for msg := range letters {
			w.mu.Lock()
			w.dead[msg.UUID] = msg
			w.mu.Unlock()
			msg.Ack()
		}
	})
	t.Cleanup(func() {
		require.NoError(t, subscriber.Close())
		require.NoError(t, publisher.Close())
		reader.Wait()
		conn, err := amqp091.Dial(os.Getenv("IDEMPOTENCY_AMQP_URL"))
		require.NoError(t, err)
		defer func() { _ = conn.Close() }()
		channel, err := conn.Channel()
		require.NoError(t, err)
		for _, queue := range []string{w.Queue, w.Queue + ".dead"} {
			_, err = channel.QueueDelete(queue, false, false, false)
			require.NoError(t, err)
		}
	})
}

func (w *world) publish(t *testing.T, eventIDs ...string) {
	t.Helper()
	for _, id := range eventIDs {
		require.NoError(t, w.publisher.Publish(w.Queue, message.NewMessage(id, nil)))
	}
	w.events = append(w.events, eventIDs...)
}

func (w *world) start(t *testing.T) {
	t.Helper()
	encoded, err := json.Marshal(w.consumer)
	require.NoError(t, err)
	cmd := proctest.Command(consumerVariable + "=" + string(encoded))
	require.NoError(t, cmd.Start())
	w.mu.Lock()
	defer w.mu.Unlock()
	w.consumers[cmd.Process.Pid] = cmd
}

// kill sends SIGKILL to a consumer and waits for its end.
func (w *world) kill(t *testing.T, pid int) {
	t.Helper()
	w.mu.Lock()
	cmd := w.consumers[pid]
	delete(w.consumers, pid)
	w.mu.Unlock()
	if cmd == nil {
		return
	}
	if err := proctest.Kill(cmd); err != nil {
		t.Error(err)
	}
}

func (w *world) running() map[int]*exec.Cmd {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.consumers)
}

func await(t *testing.T, isTrue func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()
	for !isTrue() {
		select {
		case <-poll.C:
		case <-ctx.Done():
			require.FailNow(t, "it takes too long")
		}
	}
}

// processed returns the events that are committed.
func (w *world) processed(t *testing.T) map[string]bool {
	t.Helper()
	var ids []string
	require.NoError(t, w.pool.QueryRow(t.Context(), "select coalesce(array_agg(event_id), '{}') from idempotency_claim").Scan(&ids))
	processed := make(map[string]bool)
	for _, id := range ids {
		processed[id] = true
	}
	return processed
}

// open returns the events that are neither processed nor dead letters.
func (w *world) open(t *testing.T) (open []string) {
	t.Helper()
	processed := w.processed(t)
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, id := range w.events {
		if !processed[id] && w.dead[id] == nil {
			open = append(open, id)
		}
	}
	return open
}

// uncertain returns the payments that an operator sees as open, once no call is under way.
func (w *world) uncertain(t *testing.T) (ids []string) {
	t.Helper()
	var calls []idempotency.CallRecord
	await(t, func() (isOver bool) {
		var err error
		calls, err = w.store.OpenCalls(t.Context(), "capture", 0, len(w.events))
		require.NoError(t, err)
		return !slices.ContainsFunc(calls, func(c idempotency.CallRecord) bool { return c.IsUnderWay })
	})
	for _, c := range calls {
		ids = append(ids, c.Key)
	}
	return ids
}

// settle does what a person does, who looks each uncertain payment up at the provider.
func (w *world) settle(t *testing.T) {
	t.Helper()
	for _, id := range w.uncertain(t) {
		call := idempotency.CallID{Name: "capture", Key: id}
		if n := w.executed(id); n > 0 {
			existed, err := w.store.AnswerCall(t.Context(), call, fmt.Appendf(nil, `{"Charge":%d}`, n))
			require.NoError(t, err)
			require.True(t, existed)
			continue
		}
		deleted, err := w.store.ForgetCall(t.Context(), call)
		require.NoError(t, err)
		require.True(t, deleted)
	}
}

// redeliver publishes the dead letters again.
func (w *world) redeliver(t *testing.T) {
	t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	for id, letter := range w.dead {
		require.NoError(t, w.publisher.Publish(w.Queue, message.NewMessage(id, letter.Payload)))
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
			w := setup(t, &provider{kind: kind}, consumer{InFlight: 1, Timeout: 3 * time.Second, Points: true})
			points := []string{beforeIntent, neverExecuted, beforeExecution, afterExecution, beforeSave, beforeCommit, afterCommit}
			killed := make(chan struct{}, len(points))
			for i, point := range points {
				w.at(point, strconv.Itoa(i), func(pid int) {
					w.kill(t, pid)
					killed <- struct{}{}
				})
				w.publish(t, fmt.Sprint(i, "/placed"))
			}
			w.start(t)
			for range points {
				select {
				case <-killed:
				case <-time.After(patience):
					require.FailNow(t, "a consumer does not reach its point")
				}
				w.start(t)
			}
			await(t, func() bool { return len(w.open(t)) == 0 })

			var uncertain []string
			if kind == noKeys {
				uncertain = []string{"1", "2", "3", "4"} // killed between the intent and the answer
			}
			require.Equal(t, uncertain, w.uncertain(t))
			for i, point := range points {
				want := 1
				if kind == noKeys && point == neverExecuted {
					want = 0
				}
				require.Equal(t, want, w.executed(strconv.Itoa(i)), point)
			}
			w.settle(t)
			w.redeliver(t)
			w.requireAllPaidOnce(t)
		})
	}
}

func (w *world) requireAllPaidOnce(t *testing.T) {
	t.Helper()
	await(t, func() bool { return len(w.processed(t)) == len(w.events) })
	for _, id := range w.events {
		require.Equal(t, 1, w.executed(paymentOf(id)), id)
	}
	var payments int
	require.NoError(t, w.pool.QueryRow(t.Context(), "select count(*) from payment").Scan(&payments))
	require.Len(t, w.charges, payments)
}

// TestTwoInstances delivers two events for one payment to two consumers. The second one gets its event while the call of the
// first is under way.
func TestTwoInstances(t *testing.T) {
	t.Parallel()
	w := setup(t, &provider{kind: noKeys}, consumer{InFlight: 1, Timeout: 30 * time.Second, Points: true})
	isUnderWay, isAskedAgain := make(chan struct{}), make(chan struct{})
	w.at(beforeExecution, "1", func(int) {
		w.at(beforeIntent, "1", func(int) { close(isAskedAgain) })
		close(isUnderWay)
		<-isAskedAgain
	})
	w.start(t)
	w.publish(t, "1/placed")
	<-isUnderWay
	w.start(t)
	w.publish(t, "1/confirmed")

	w.requireAllPaidOnce(t)
}

// TestKills kills consumers at random. CALLS_OPERATIONS and CALLS_KILLS make it longer.
func TestKills(t *testing.T) {
	t.Parallel()
	number := func(name string, otherwise int) int {
		if n, err := strconv.Atoi(os.Getenv(name)); err == nil {
			return n
		}
		return otherwise
	}
	operations, kills := number("CALLS_OPERATIONS", 30), number("CALLS_KILLS", 6)
	for _, kind := range []kind{withKeys, noKeys, mail} {
		t.Run(string(kind), func(t *testing.T) {
			t.Parallel()
			w := setup(t, &provider{kind: kind, faulty: 0.3, slow: 2 * time.Second}, consumer{InFlight: 4, Timeout: time.Second})
			for range 3 {
				w.start(t)
			}
			for i := range operations {
				w.publish(t, fmt.Sprint(i, "/placed"), fmt.Sprint(i, "/confirmed"))
			}

			for i := range kills { // evenly, until all events are processed
				await(t, func() bool { return len(w.events)-len(w.open(t)) >= i*len(w.events)/kills })
				w.kill(t, slices.Collect(maps.Keys(w.running()))[rand.IntN(3)])
				w.start(t)
			}
			await(t, func() bool { return len(w.open(t)) == 0 })

			charges, uncertain := make(map[int]int), w.uncertain(t)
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
			t.Logf("%s: %d operations, %d kills, operations by number of charges: %v, uncertain: %d", kind, operations, kills, charges, len(uncertain))

			for len(w.processed(t)) < len(w.events) {
				if kind == noKeys {
					w.settle(t)
				}
				w.redeliver(t)
				await(t, func() bool { return len(w.open(t)) == 0 })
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
