package large

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
)

const mib = 1 << 20

// paths are the ways that a message can take through the library. Each has a handler's function, which learns how often it has run.
var paths = map[string]func(msg *message.Message, run int64) ([]*message.Message, error){
	"processed":   succeed,
	"batch":       succeed,
	"dead letter": fail,
	"parked": func(msg *message.Message, run int64) ([]*message.Message, error) {
		if run == 1 {
			return fail(msg, run)
		}
		return nil, nil
	},
	"returned": func(msg *message.Message, _ int64) ([]*message.Message, error) {
		returned := message.NewMessage("returned", msg.Payload)
		returned.Metadata = msg.Metadata
		return []*message.Message{returned}, nil
	},
	"request": func(msg *message.Message, _ int64) ([]*message.Message, error) {
		return nil, callWith(msg, msg.Metadata["large"], "")
	},
	"response": func(msg *message.Message, _ int64) ([]*message.Message, error) {
		return nil, callWith(msg, "", msg.Metadata["large"])
	},
	"list response": func(msg *message.Message, _ int64) ([]*message.Message, error) {
		type item struct {
			SKU   string
			Price *int
		}
		call := idempotency.Call[string, []item]{Name: "list", Do: func(context.Context, string, string) ([]item, error) {
			items := make([]item, len(msg.Metadata["large"])/len(`{"SKU":"SKU-1234567","Price":1999},`))
			for i := range items {
				items[i] = item{SKU: "SKU-1234567", Price: new(1999)}
			}
			return items, nil
		}}
		_, err := call.Once(msg.Context(), msg.UUID, "")
		return nil, err
	},
}

func succeed(*message.Message, int64) ([]*message.Message, error) { return nil, nil }

func fail(*message.Message, int64) ([]*message.Message, error) { return nil, errors.New("it broke") }

func callWith(msg *message.Message, request, response string) error {
	type body struct{ Text string }
	call := idempotency.Call[body, body]{
		Name: "upload",
		Do:   func(context.Context, string, body) (body, error) { return body{response}, nil },
	}
	_, err := call.Once(msg.Context(), msg.UUID, body{request})
	return err
}

// TestLargeMessages measures the peak of the heap, beyond the message itself, for each large part of a message on each path.
func TestLargeMessages(t *testing.T) { //nolint:paralleltest // It measures.
	servers.SkipIfShort(t)
	for _, driver := range []dbtest.Driver{dbtest.PGXPool, dbtest.PGX, dbtest.MySQL, dbtest.Modernc} {
		size := 16 * mib
		if driver.Is("MySQL") {
			size = 7 * mib // MariaDB's max_allowed_packet is 16 MiB by default.
		}

		for _, tt := range []struct {
			path, part string
			maxFactor  float64
		}{
			{"processed", "payload", 2},
			{"processed", "metadata", 2},
			{"batch", "payload", 2},
			{"dead letter", "payload", 2},
			{"parked", "payload", 9},
			{"parked", "metadata", 9},
			{"parked", "escapes", 9},
			{"parked", "key", 9},
			{"returned", "payload", 9},
			{"returned", "metadata", 9},
			{"request", "metadata", 7},
			{"request", "escapes", 7},
			{"response", "metadata", 10},
			{"response", "escapes", 10},
			{"list response", "metadata", 10},
		} {
			t.Run(driver.Name+"/"+tt.path+"/"+tt.part, func(t *testing.T) {
				s := startService(t, driver, tt.path, paths[tt.path])
				msg := largeMessage(tt.part, size)

				peak := peakHeap(func() {
					s.deliver(t, msg)
					if tt.path == "parked" {
						s.awaitOutcome(t, idempotency.Processed)
					}
				})

				factor := float64(peak) / float64(size)
				t.Logf("%.1f times the size", factor)
				require.LessOrEqual(t, factor, tt.maxFactor)
			})
		}
	}
}

// TestLimits tries each limit at or just below its value, and far above it. Another ordering key has to keep flowing either way. To cap
// its memory too, build it with go test -c and run one subtest at a time after ulimit -v 6000000.
func TestLimits(t *testing.T) { //nolint:paralleltest // It measures.
	servers.SkipIfShort(t)
	withID := func(size int) *message.Message { return message.NewMessage(strings.Repeat("i", size), nil) }
	withPayload := func(size int) *message.Message { return largeMessage("payload", size) }
	withCount := func(count int) *message.Message { return message.NewMessage("1", []byte(strconv.Itoa(count))) }
	nested := func(depth int) *message.Message {
		return message.NewMessage("1", []byte(strings.Repeat("[", depth)+strings.Repeat("]", depth)))
	}
	withRequest := func(size int) *message.Message { return largeMessage("metadata", size) }
	returnMany := func(msg *message.Message, _ int64) ([]*message.Message, error) {
		count, err := strconv.Atoi(string(msg.Payload))
		returned := make([]*message.Message, count)
		for i := range returned {
			returned[i] = &message.Message{UUID: "returned-" + strconv.Itoa(i)}
		}
		return returned, err
	}

	for _, tt := range []struct {
		name         string
		driver       dbtest.Driver
		path         string
		handle       func(*message.Message, int64) ([]*message.Message, error)
		build        func(size int) *message.Message
		below, above int
		refusal      string
	}{
		{"event ID", dbtest.PGXPool, "dead letter", succeed, withID, 1024, 64 * mib, "but the limit is 1024"},
		{"depth", dbtest.PGXPool, "processed", succeed, nested, 100, 32 * mib, ""},
		{"batch", dbtest.PGXPool, "batch", succeed, withPayload, 4*mib - 1024, 256 * mib, ""},
		{"returned bytes", dbtest.PGXPool, "dead letter", paths["returned"], withPayload, 64*mib - 1024, 512 * mib, "limit"},
		{"returned messages", dbtest.PGXPool, "dead letter", returnMany, withCount, 10_000, 1_000_000, "limit"},
		{"parked", dbtest.PGXPool, "parked", paths["parked"], withPayload, 128*mib - 1024, 512 * mib, "but the limit is 134217728"},
		{"request", dbtest.PGXPool, "dead letter", paths["request"], withRequest, 450*mib - 1024, 900 * mib, "request can't be saved"},
		{"response", dbtest.PGXPool, "dead letter", paths["response"], withRequest, 450*mib - 1024, 600 * mib, "the limit of 450 MiB"},
		{"parked on MySQL", dbtest.MySQL, "parked", paths["parked"], withPayload, 8*mib - 4096, 120 * mib, "max_allowed_packet"},
		{"returned on MySQL", dbtest.MySQL, "dead letter", paths["returned"], withPayload, 8*mib - 4096, 60 * mib, "max_allowed_packet"},
		{"request on MySQL", dbtest.MySQL, "dead letter", paths["request"], withRequest, 7 * mib, 120 * mib, "request can't be saved"},
	} {
		for _, size := range []int{tt.below, tt.above} {
			t.Run(fmt.Sprint(tt.name, "/", size), func(t *testing.T) {
				isRefused := size == tt.above && tt.refusal != ""
				isHeld := isRefused && tt.path == "parked"
				handle := tt.handle
				if isHeld {
					handle = fail
				}
				s := startService(t, tt.driver, tt.path, handle)
				msg := tt.build(size)

				peak := peakHeap(func() {
					s.messages <- msg
					if isRefused {
						await.True(t, func() bool { return s.log.contains(tt.refusal) }, "the refusal")
					} else {
						s.awaitOutcome(t, idempotency.Processed)
					}
				})
				t.Logf("the heap grew by %d MiB", peak/mib)

				s.deliver(t, message.NewMessage(otherUUID, nil))
				s.awaitOutcome(t, idempotency.Processed)
				if isHeld {
					require.True(t, msg.Nack(), "the message must not be acked")
					return
				}
				await.Receive(t, msg.Acked())
				require.Equal(t, isRefused, s.deadLetters.Load() == 1)
			})
		}
	}
}

// TestOutboxLimit forwards a message just below the limit, and has one far above it refused.
func TestOutboxLimit(t *testing.T) { //nolint:paralleltest // It measures.
	servers.SkipIfShort(t)
	db, _ := dbtest.PGX.Empty(t, 4)
	box, broker := outboxtest.Open(t, db), outboxtest.NewBroker()
	publish := func(msg *message.Message) error {
		tx, err := db.BeginTx(t.Context(), nil)
		require.NoError(t, err)
		msg.SetContext(outbox.InTx(t.Context(), tx))
		return errors.Join(box.Publish("labels", msg), tx.Commit())
	}

	above := message.NewMessage("above", make([]byte, 1200*mib))
	peak := peakHeap(func() { require.ErrorContains(t, publish(above), "at most 600 MiB") })
	require.Less(t, peak, uint64(mib))

	const size = 600*mib - 1024
	require.NoError(t, publish(message.NewMessage("below", make([]byte, size))))
	peak = peakHeap(func() {
		outboxtest.Forward(t, box, broker)
		require.Len(t, broker.Next(t).Payload, size)
	})
	t.Logf("the heap grew by %d MiB", peak/mib)
	require.Less(t, peak, uint64(4*size))
}

// largeMessage returns a message in which one part has the given size.
func largeMessage(part string, size int) *message.Message {
	msg := message.NewMessage("1", nil)
	msg.Metadata.Set("key", "1")

	switch part {
	case "payload":
		msg.Payload = bytes.Repeat([]byte{0, 1, 'x', 0xff}, size/4)
	case "metadata":
		msg.Metadata.Set("large", strings.Repeat("x", size))
	case "escapes":
		msg.Metadata.Set("large", strings.Repeat("<", size))
	case "key":
		// The ordering key is parked beside the metadata that it comes from.
		msg.Metadata.Set("key", strings.Repeat("x", size/2))
	}
	return msg
}

// peakHeap returns by how many bytes the heap grew at most while run was running. The garbage collector runs often meanwhile, so that
// the result is close to the memory that's in use.
func peakHeap(run func()) uint64 {
	defer debug.SetGCPercent(debug.SetGCPercent(5))
	sample := []metrics.Sample{{Name: "/memory/classes/heap/objects:bytes"}}
	heap := func() uint64 {
		metrics.Read(sample)
		return sample[0].Value.Uint64()
	}

	// The second collection empties the pools.
	runtime.GC()
	runtime.GC()
	before := heap()
	peak := before

	var sampling sync.WaitGroup
	done := make(chan struct{})
	sampling.Go(func() {
		for ticks := time.Tick(200 * time.Microsecond); ; {
			select {
			case <-ticks:
				peak = max(peak, heap())
			case <-done:
				return
			}
		}
	})
	func() {
		defer close(done)
		run()
	}()
	sampling.Wait()
	return peak - before
}

// otherUUID belongs to a small message with its own ordering key, which every handler processes.
const otherUUID = "other"

// service is a router with one handler. It's also that handler's broker, and doesn't wait for one message's ack to deliver the next.
type service struct {
	messages    chan *message.Message
	outcomes    chan idempotency.Outcome
	deadLetters atomic.Int64
	log         shortLog
}

func startService(
	t *testing.T, driver dbtest.Driver, path string, handle func(*message.Message, int64) ([]*message.Message, error),
) *service {
	t.Helper()
	s := &service{messages: make(chan *message.Message), outcomes: make(chan idempotency.Outcome, 1000)}

	subject := driver.OpenSmall(t, 4)
	var store idempotency.Store = subject.Store
	if driver == dbtest.PGXPool {
		store = subject.OpenPgxStore(t, pgtest.Config(t, 4))
	}

	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetries(0),
		idempotency.WithLogger(watermill.NewSlogLogger(slog.New(slog.NewJSONHandler(&s.log, nil)))),
		idempotency.WithObservers(func(_ context.Context, r idempotency.Result) { s.outcomes <- r.Outcome }))
	require.NoError(t, err)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)

	var subscriber message.Subscriber = s
	switch path {
	case "parked":
		subscriber = parking.Wrap(s, parking.WithBackoff(200*time.Millisecond, time.Second),
			parking.WithKey(func(msg *message.Message) string { return msg.Metadata["key"] }))
	case "dead letter":
		poisonQueue, err := middleware.PoisonQueue(s, "dead")
		require.NoError(t, err)
		router.AddMiddleware(poisonQueue)
	}

	var runs atomic.Int64
	if path == "batch" {
		idempotency.AddBatchHandler(router, "large", "in", subscriber, func([]*message.Message) error { return nil })
	} else {
		router.AddHandler("large", "in", subscriber, "out", s, func(msg *message.Message) ([]*message.Message, error) {
			if msg.UUID == otherUUID {
				return nil, nil
			}
			return handle(msg, runs.Add(1))
		})
	}
	idem.Install(router)

	stopped := make(chan error)
	go func() { stopped <- router.Run(t.Context()) }()
	t.Cleanup(func() {
		require.NoError(t, <-stopped)
		require.LessOrEqual(t, s.log.longest, 16<<10)
	})
	await.Receive(t, router.Running())
	return s
}

func (s *service) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	out := make(chan *message.Message)
	go func() {
		defer close(out)
		for {
			select {
			case msg := <-s.messages:
				msg.SetContext(ctx)
				out <- msg
			case <-ctx.Done():
				return
			}
		}
	}()
	return out, nil
}

func (s *service) Publish(topic string, messages ...*message.Message) error {
	if topic == "dead" {
		s.deadLetters.Add(int64(len(messages)))
	}
	return nil
}

func (s *service) Close() error { return nil }

func (s *service) deliver(t *testing.T, msg *message.Message) {
	t.Helper()
	s.messages <- msg
	await.Receive(t, msg.Acked())
}

func (s *service) awaitOutcome(t *testing.T, want idempotency.Outcome) {
	t.Helper()
	for await.Receive(t, s.outcomes) != want {
		continue
	}
}

// shortLog is an io.Writer that keeps the log, and the length of its longest line.
type shortLog struct {
	mu      sync.Mutex
	text    strings.Builder
	longest int
}

func (l *shortLog) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.longest = max(l.longest, len(line))
	return l.text.Write(line)
}

func (l *shortLog) contains(text string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	return strings.Contains(l.text.String(), text)
}
