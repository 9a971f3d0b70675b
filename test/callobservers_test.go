package idempotency_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// callLog collects what a call observer receives.
type callLog struct {
	mu      sync.Mutex
	results []idempotency.CallResult
}

func (l *callLog) observe(_ context.Context, r idempotency.CallResult) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.results = append(l.results, r)
}

func (l *callLog) all() []idempotency.CallResult {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.results)
}

// lines describes each result, as in "do P-1 succeeded".
func (l *callLog) lines() (lines []string) {
	for _, r := range l.all() {
		function := "do"
		if r.IsLookup {
			function = "find"
		}
		lines = append(lines, fmt.Sprint(function, " ", r.ID.Key, " ", r.Outcome))
	}
	return lines
}

func openObservedShop(t *testing.T, opts ...idempotency.Option) (*shop, *callLog) {
	t.Helper()
	calls := &callLog{}
	return openShop(t, append(opts, idempotency.WithCallObservers(calls.observe))...), calls
}

func TestCallOutcomes(t *testing.T) {
	t.Parallel()
	returning := func(err error) func(context.Context) error {
		return func(context.Context) error { return err }
	}
	for name, c := range map[string]struct {
		run      func(ctx context.Context) error
		do, find string
	}{
		"Response":      {returning(nil), "succeeded", "succeeded"},
		"Error":         {returning(errPaper), "failed", "failed"},
		"Unavailable":   {returning(idempotency.Unavailable(errPaper)), "failed", "failed"},
		"Panic":         {func(context.Context) error { panic("no client") }, "failed", "failed"},
		"NotExecuted":   {returning(idempotency.Permanent(idempotency.ErrNotExecuted)), "not_executed", "failed"},
		"DialTimeout":   {returning(&net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded}), "not_executed", "timed_out"},
		"ReadTimeout":   {returning(&net.OpError{Op: "read", Err: os.ErrDeadlineExceeded}), "timed_out", "timed_out"},
		"ClientTimeout": {returning(fmt.Errorf("post: %w", context.DeadlineExceeded)), "timed_out", "timed_out"},
		"Uncertain":     {returning(idempotency.ErrUncertain), "failed", "not_found"},
		"HiddenTimeout": {func(ctx context.Context) error { <-ctx.Done(); return errPaper }, "timed_out", "timed_out"},
		"LateResponse":  {func(ctx context.Context) error { <-ctx.Done(); return nil }, "succeeded", "succeeded"},
	} {
		function := func(ctx context.Context, _ string, _ payment) (receipt, error) { return receipt{}, c.run(ctx) }

		inBubble(t, "Do/"+name, func(t *testing.T) {
			s, calls := openObservedShop(t)
			s.capture.Do = function

			_ = s.deliver("1", "P-1")

			require.Equal(t, "do P-1 "+c.do, calls.lines()[0])
			require.Equal(t, c.do != "succeeded", calls.all()[0].Err != nil)
		})

		inBubble(t, "Find/"+name, func(t *testing.T) {
			s, calls := openObservedShop(t)
			s.answer = func(context.Context, int) error { return errTimeout }
			s.capture.Find = function

			_ = s.deliver("1", "P-1")

			require.Equal(t, []string{"do P-1 failed", "find P-1 " + c.find}, calls.lines()[:2])
		})
	}
}

func TestCallObservers(t *testing.T) {
	t.Parallel()

	inBubble(t, "GetTheTimeOfTheProviderAlone", func(t *testing.T) {
		s, calls := openObservedShop(t)
		s.ledger.begin = func() error { wait(time.Second); return nil }
		s.ledger.end = s.ledger.begin
		s.answer = func(context.Context, int) error { wait(3 * time.Second); return nil }
		began := time.Now()

		require.NoError(t, s.deliver("1", "P-1"))

		require.Equal(t, []idempotency.CallResult{{
			ID: theCall, Event: idempotency.Key{SubscriberID: "shipping", EventID: "1"}, Outcome: idempotency.CallSucceeded,
			StartedAt: began.Add(time.Second), Duration: 3 * time.Second,
		}}, calls.all())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed}, s.outcomes())
	})

	inBubble(t, "GetEachOfSeveralCallsButNoStoredResponse", func(t *testing.T) {
		s, calls := openObservedShop(t)
		payThrice := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			for _, id := range []string{"P-1", "P-2", "P-3"} {
				if _, err := s.capture.Once(msg.Context(), id, payment{id}); err != nil {
					return nil, err
				}
			}
			return nil, idempotency.Permanent(errPaper)
		})

		for _, eventID := range []string{"1", "1", "2"} {
			_, err := payThrice(order(eventID))
			require.ErrorIs(t, err, errPaper)
		}

		require.Equal(t, []string{"do P-1 succeeded", "do P-2 succeeded", "do P-3 succeeded"}, calls.lines())
	})

	inBubble(t, "GetEachRepeat", func(t *testing.T) {
		s, calls := openObservedShop(t)
		s.capture.Repeat = time.Hour
		s.answer = func(_ context.Context, charge int) error {
			if charge < 3 {
				return errTimeout
			}
			return nil
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Equal(t, []string{"do P-1 failed", "do P-1 failed", "do P-1 succeeded"}, calls.lines())
		require.ErrorIs(t, calls.all()[0].Err, errTimeout)
	})

	inBubble(t, "GetOneResultHoweverOftenTheSaveFails", func(t *testing.T) {
		s, calls := openObservedShop(t)
		saves := 0
		s.ledger.end = func() error {
			if saves++; saves < 4 {
				return errDown
			}
			return nil
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Equal(t, 4, saves)
		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
	})

	inBubble(t, "GetNoCallThatWasNeverStarted", func(t *testing.T) {
		s, calls := openObservedShop(t)
		begins := 0
		s.ledger.begun = func() error {
			if begins++; begins == 1 {
				wait(20 * time.Second)
			}
			return nil
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Greater(t, begins, 1)
		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
	})

	inBubble(t, "GetACallAlthoughTheStorePanics", func(t *testing.T) {
		s, calls := openObservedShop(t)
		s.ledger.end = sync.OnceValue(func() error { panic("no connection") })

		require.Panics(t, func() { _ = s.deliver("1", "P-1") })

		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
	})

	inBubble(t, "GetACallThatEndsItsGoroutine", func(t *testing.T) {
		s, calls := openObservedShop(t)
		s.answer = func(context.Context, int) error { runtime.Goexit(); return nil }

		var wg sync.WaitGroup
		wg.Go(func() { _ = s.deliver("1", "P-1") })
		wg.Wait()

		require.Equal(t, []string{"do P-1 failed"}, calls.lines())
		require.ErrorContains(t, calls.all()[0].Err, "Goexit")
	})

	inBubble(t, "GetACallThatOutlastsTheDelivery", func(t *testing.T) {
		s, calls := openObservedShop(t)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		s.answer = func(context.Context, int) error { cancel(); wait(10 * time.Second); return nil }

		_, _ = s.Middleware.Middleware(s.pay)(message.NewMessageWithContext(ctx, "1", []byte("P-1")))

		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
	})

	inBubble(t, "GetTheCallBeforeAFinalFailure", func(t *testing.T) {
		s, calls := openObservedShop(t)

		require.NoError(t, s.deliverTo(func(msg *message.Message) ([]*message.Message, error) {
			require.NoError(t, idempotency.OnFinalFailure(msg.Context(), func(context.Context, error) error { return nil }))
			if _, err := s.pay(msg); err != nil {
				return nil, err
			}
			return nil, idempotency.Permanent(errPaper)
		}))

		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
	})

	inBubble(t, "GetTheCallsOfABatchHandler", func(t *testing.T) {
		calls := &callLog{}
		b := setup(t, idempotency.WithCallObservers(calls.observe))
		email := idempotency.Call[string, bool]{Name: "email", Do: func(context.Context, string, string) (bool, error) { return true, nil }}
		r := newRouter(t)
		b.Install(r.Router)
		idempotency.AddBatchHandler(r.Router, "shipping", "orders", r.channel, func(msgs []*message.Message) error {
			for _, msg := range msgs {
				id := msg.Metadata.Get(idempotency.EventIDMetadata)
				if _, err := email.Once(msg.Context(), id, id); err != nil {
					return err
				}
			}
			return nil
		})
		r.start(t)

		for _, id := range []string{"1", "2", "3"} {
			go func() { _ = r.channel.Publish("orders", order(id)) }()
		}
		wait(time.Minute)

		require.ElementsMatch(t, []string{"do 1 succeeded", "do 2 succeeded", "do 3 succeeded"}, calls.lines())
		for _, result := range calls.all() {
			require.Equal(t, result.ID.Key, result.Event.EventID)
		}
	})

	inBubble(t, "CannotCostTheCallItsResponse", func(t *testing.T) {
		var s *shop
		var stored *idempotency.CallRecord
		s, calls := openObservedShop(t, idempotency.WithCallObservers(func(ctx context.Context, r idempotency.CallResult) {
			stored, _ = s.store.LookupCall(ctx, r.ID)
			panic("broken")
		}))

		require.NoError(t, s.deliver("1", "P-1"))

		require.NotNil(t, stored.Answer)
		require.Equal(t, []string{"do P-1 succeeded"}, calls.lines())
		require.Len(t, s.logs.With("call observer failed"), 1)
	})

	t.Run("MustNotBeNil", func(t *testing.T) {
		t.Parallel()
		_, err := idempotency.New(idempotencytest.NewMemStore(), subscriber, idempotency.WithCallObservers(nil))
		require.ErrorContains(t, err, "WithCallObservers: an observer must not be nil")
	})
}
