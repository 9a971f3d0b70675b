package bench

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// How long does a message wait in a quiet service, from the end of its handler to the broker's publisher? Events are up to 600 ms apart.
func BenchmarkOutboxWait(b *testing.B) {
	onOutboxServices(b, func(b *testing.B, s *outboxService) {
		b.Helper()
		times := make([]time.Duration, 6**turns)
		for i := range times {
			times[i] = times[max(i-1, 0)] + rand.N(600*time.Millisecond)
		}

		waits, _ := s.send(b, times)

		b.ReportMetric(waits[len(waits)/2].Seconds()*1000, "wait-ms")
	})
}

// How many statements does the forwarder of an idle instance send?
func BenchmarkOutboxIdle(b *testing.B) {
	for _, order := range []string{"total", "keyed"} {
		b.Run("order="+order, func(b *testing.B) {
			s := newOutboxService(b, order, 1)
			before, began := s.statements.Load(), time.Now()

			<-time.After(time.Duration(*turns) * time.Second)

			b.ReportMetric(float64(s.statements.Load()-before)/time.Since(began).Seconds(), "statements/s")
		})
	}
}

// Does the outbox keep up with steady traffic, and how many statements of its forwarders does a message cost? Events come at random times.
func BenchmarkOutboxLoad(b *testing.B) {
	rates := []int{1000}
	if isLong() {
		rates = []int{1, 5, 20, 100, 300, 1000}
	}
	for _, rate := range rates {
		b.Run(fmt.Sprint("rate=", rate), func(b *testing.B) {
			onOutboxServices(b, func(b *testing.B, s *outboxService) {
				b.Helper()
				// The first events open connections, and show each instance that the traffic is steady.
				s.send(b, randomTimes(max(rate/2, min(5*rate, 100)), rate))
				before := s.statements.Load()
				s.batches.Store(0)

				waits, took := s.send(b, randomTimes(rate**turns, rate))

				b.ReportMetric(float64(len(waits))/took.Seconds(), "msgs/s")
				b.ReportMetric(float64(s.statements.Load()-before)/float64(len(waits)), "statements/msg")
				b.ReportMetric(float64(len(waits))/float64(s.batches.Load()), "msgs/batch")
				b.ReportMetric(waits[len(waits)/2].Seconds()*1000, "wait-ms")
			})
		})
	}
}

// randomTimes returns n sorted times that have the rate for each second.
func randomTimes(n, rate int) []time.Duration {
	times := make([]time.Duration, n)
	for i := range times {
		times[i] = rand.N(time.Duration(n) * time.Second / time.Duration(rate))
	}
	slices.Sort(times)
	return times
}

func onOutboxServices(b *testing.B, run func(b *testing.B, s *outboxService)) {
	b.Helper()
	for _, order := range []string{"total", "keyed"} {
		for _, instances := range []int{1, 3} {
			b.Run(fmt.Sprintf("order=%s/instances=%d", order, instances), func(b *testing.B) { run(b, newOutboxService(b, order, instances)) })
		}
	}
}

// outboxService has instances whose handlers publish one message for each event. Its broker answers at once.
type outboxService struct {
	instances []func(ctx context.Context, eventID string) error
	events    int
	// statements counts those of the forwarders, which have pools of their own.
	statements atomic.Int64
	// batches counts the statements that delete forwarded messages.
	batches atomic.Int64

	mu sync.Mutex
	// ended has the end of the handler for each message that has not arrived.
	ended       map[string]time.Time
	waits       []time.Duration
	lastArrival time.Time
}

func newOutboxService(b *testing.B, order string, instances int) *outboxService {
	b.Helper()
	s, schema := &outboxService{ended: map[string]time.Time{}}, pgtest.Schema(b)
	opts := []outbox.Option{outbox.WithSchema(schema), outbox.WithLogger(watermill.NopLogger{})}
	if order == "keyed" {
		opts = append(opts, byUUID)
	}
	for range instances {
		store, err := postgres.Open(b.Context(), pgtest.Pool(b, 8), postgres.WithSchema(schema), postgres.WithLogger(watermill.NopLogger{}))
		require.NoError(b, err)
		config := pgtest.Config(b, 2)
		config.ConnConfig.Tracer = s
		db := stdlib.OpenDBFromPool(pgtest.Open(b, config))
		b.Cleanup(func() { require.NoError(b, db.Close()) })
		publisher, err := outbox.OpenPublisher(b.Context(), db, publishFunc(s.arrive), opts...)
		require.NoError(b, err)
		b.Cleanup(func() { require.NoError(b, publisher.Shutdown()) })
		publisher.Start(b.Context(), nil)
		s.instances = append(s.instances, deliver(b, store, func(ctx context.Context, eventID string) ([]*message.Message, error) {
			err := publisher.Publish("labels", message.NewMessageWithContext(ctx, eventID, make([]byte, 200)))
			s.mu.Lock()
			defer s.mu.Unlock()
			s.ended[eventID] = time.Now()
			return nil, err
		}))
		// The instances of a real service do not poll at the same moment.
		<-time.After(50*time.Millisecond + rand.N(200*time.Millisecond))
	}
	return s
}

// send gives an event to a random instance at each time. It returns the sorted waits of their messages, and the time until the last one has arrived.
func (s *outboxService) send(b *testing.B, times []time.Duration) (waits []time.Duration, took time.Duration) {
	b.Helper()
	began := time.Now()
	group, ctx := errgroup.WithContext(b.Context())
	group.SetLimit(64)
	for _, due := range times {
		<-time.After(time.Until(began.Add(due)))
		s.events++
		eventID, handle := strconv.Itoa(s.events), s.instances[rand.N(len(s.instances))]
		group.Go(func() error { return handle(ctx, eventID) })
	}
	require.NoError(b, group.Wait())
	await.True(b, func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(s.waits) == len(times) {
			waits, took, s.waits = s.waits, s.lastArrival.Sub(began), nil
		}
		return waits != nil
	})
	slices.Sort(waits)
	return waits, took
}

func (s *outboxService) arrive(_ string, messages ...*message.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, msg := range messages {
		if ended, isNew := s.ended[msg.UUID]; isNew {
			delete(s.ended, msg.UUID)
			s.waits, s.lastArrival = append(s.waits, time.Since(ended)), time.Now()
		}
	}
	return nil
}

// TraceQueryStart implements [pgx.QueryTracer].
func (s *outboxService) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	s.statements.Add(1)
	if strings.Contains(data.SQL, "delete from") {
		s.batches.Add(1)
	}
	return ctx
}

// TraceQueryEnd implements [pgx.QueryTracer].
func (*outboxService) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
