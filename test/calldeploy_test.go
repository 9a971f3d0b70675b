package idempotency_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// remoteLedger saves no record before the time begins, even if the caller has stopped waiting for it. Other writes wait for ends.
type remoteLedger struct {
	*faultyLedger
	begins, ends time.Time
}

func (l remoteLedger) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	return after(ctx, time.Until(l.begins), func() (*idempotency.CallRecord, error) {
		return l.faultyLedger.BeginCall(context.WithoutCancel(ctx), c)
	})
}

func (l remoteLedger) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	return after(ctx, time.Until(l.ends), func() ([]byte, error) { return l.faultyLedger.EndCall(ctx, c, answer) })
}

func after[T any](ctx context.Context, delay time.Duration, write func() (T, error)) (none T, _ error) {
	var result T
	written := make(chan error, 1)
	// A later write waits for the locks of an earlier one, so it takes a little longer.
	time.AfterFunc(delay-delay/100, func() {
		var err error
		result, err = write()
		written <- err
	})
	select {
	case err := <-written:
		return result, err
	case <-ctx.Done():
		return none, ctx.Err()
	}
}

func TestCallAtAShutdown(t *testing.T) {
	t.Parallel()
	// deploy stops the handler one second after an event has arrived, as a closing router does.
	deploy := func(t *testing.T, s *shop, beginning, ending time.Duration) {
		idem, err := idempotency.New(remoteLedger{s.ledger, time.Now().Add(beginning), time.Now().Add(ending)}, subscriber, idempotency.WithLogger(s.logs.Brief()))
		require.NoError(t, err)
		r, hasReturned := newRouter(t), make(chan bool, 1)
		r.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
			return func(msg *message.Message) ([]*message.Message, error) {
				defer func() { hasReturned <- true }()
				return next(msg)
			}
		})
		shipping := r.AddHandler("shipping", "orders", r.channel, "labels", &topic{}, s.pay)
		// The router's Close would hold a mutex while it waits, which stops the simulated clock. This handler keeps the router open.
		r.addConsumer("idle", "nothing", s.pay)
		idem.Install(r.Router, "shipping")
		r.start(t)
		r.publish(t, "orders", message.NewMessage("1", []byte("P-1")))
		wait(time.Second)
		shipping.Stop()
		wait(20 * time.Second)
		require.Len(t, hasReturned, 1)
	}
	lookUp := func(t *testing.T, s *shop) *idempotency.CallRecord {
		wait(time.Minute)
		record, err := s.store.LookupCall(t.Context(), theCall)
		require.NoError(t, err)
		return record
	}

	for name, commit := range map[string]time.Duration{"ASlowCommit": 2 * time.Second, "AVerySlowCommit": 8 * time.Second} {
		inBubble(t, "IsWithdrawnAfter"+name, func(t *testing.T) {
			s := openShop(t)

			deploy(t, s, commit, 0)

			require.Nil(t, lookUp(t, s))
			require.Empty(t, s.charges)
		})
	}

	inBubble(t, "KeepsItsAnswerThroughAShortOutage", func(t *testing.T) {
		s, recovery := openShop(t), time.Now().Add(2*time.Second)
		s.ledger.end = func() error {
			if time.Now().Before(recovery) {
				return errDown
			}
			return nil
		}

		deploy(t, s, 0, 0)

		require.NotNil(t, lookUp(t, s).Answer)
	})

	for result, beginning := range map[string]time.Duration{"the call wasn't made": time.Hour, "the call was executed": 0} {
		inBubble(t, "EndsInTimeIfTheDatabaseHangs/"+result, func(t *testing.T) {
			s := openShop(t)

			deploy(t, s, beginning, time.Hour)

			require.Contains(t, fmt.Sprint(s.logs.All()), `lists the call as uncertain, follow docs/guides/operate.md#settle-uncertain-calls: call "capture/P-1": `+result)
		})
	}
}

// A stored request may come from Go 1.26, which escapes the character that replaces invalid UTF-8.
func TestCallInAnotherSpelling(t *testing.T) {
	t.Parallel()
	for _, request := range []string{`{"ID":"Gr\ufffd"}`, "{\"ID\":\"Gr\ufffd\"}"} {
		for answer, charges := range map[string]int{`{"Charge":"earlier"}`: 0, "": 1} {
			inBubble(t, fmt.Sprintf("%+q/%s", request, answer), func(t *testing.T) {
				s := openShop(t)
				s.capture.Repeat = time.Hour
				_, err := s.store.BeginCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(request), Holder: "earlier"})
				require.NoError(t, err)
				if answer != "" {
					_, err = s.store.AnswerCall(t.Context(), theCall, []byte(answer))
					require.NoError(t, err)
				}

				_, err = s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
					_, err := s.capture.Once(msg.Context(), "P-1", payment{"Grüße"[:3]})
					return nil, err
				})(order("1"))

				require.NoError(t, err)
				require.Len(t, s.charges, charges)
			})
		}
	}
}
