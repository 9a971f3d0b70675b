package idempotency_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

type payment struct{ ID string }

type receipt struct{ Charge string }

var errTimeout = errors.New("no answer came")

// shop is a service that captures a payment for each event.
type shop struct {
	*bundle
	ledger  *faultyLedger
	capture idempotency.Call[payment, receipt]

	mu      sync.Mutex
	charges []string                                    // that the provider has made
	answer  func(ctx context.Context, charge int) error // of the provider, after the charge
}

// faultyLedger is a store whose ledger can be made to fail.
type faultyLedger struct {
	*faultyStore
	begin, end func() error
	begun      func() error // after the record was saved
}

func (l *faultyLedger) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	if l.begin != nil {
		if err := l.begin(); err != nil {
			return nil, err
		}
	}
	record, err := l.faultyStore.BeginCall(ctx, c)
	if l.begun != nil && err == nil {
		err = l.begun()
	}
	return record, err
}

func (l *faultyLedger) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	if l.end != nil {
		if err := l.end(); err != nil {
			return nil, err
		}
	}
	return l.faultyStore.EndCall(ctx, c, answer)
}

func openShop(t *testing.T, opts ...idempotency.Option) *shop {
	t.Helper()
	s := &shop{bundle: setup(t), answer: func(context.Context, int) error { return nil }}
	s.ledger = &faultyLedger{faultyStore: s.store}
	observe := func(_ context.Context, r idempotency.Result) {
		s.bundle.mu.Lock()
		defer s.bundle.mu.Unlock()
		s.results = append(s.results, r)
	}
	var err error
	s.Middleware, err = idempotency.New(s.ledger, append([]idempotency.Option{subscriber, idempotency.WithLogger(s.logs.Brief()), idempotency.WithObservers(observe)}, opts...)...)
	require.NoError(t, err)
	s.capture = idempotency.Call[payment, receipt]{Name: "capture", Do: s.charge}
	return s
}

func (s *shop) charge(ctx context.Context, key string, p payment) (receipt, error) {
	s.mu.Lock()
	s.charges = append(s.charges, key)
	n := len(s.charges)
	s.mu.Unlock()
	return receipt{fmt.Sprintf("charge %d of %s", n, p.ID)}, s.answer(ctx, n)
}

// pay is the handler. The payload is the ID of the payment.
func (s *shop) pay(msg *message.Message) ([]*message.Message, error) {
	r, err := s.capture.Once(msg.Context(), string(msg.Payload), payment{string(msg.Payload)})
	if err != nil {
		return nil, fmt.Errorf("pay: %w", err)
	}
	return nil, record(msg.Context(), r.Charge)
}

func record(ctx context.Context, effect string) error {
	tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](ctx)
	if err != nil {
		return err
	}
	return tx.Write(effect)
}

// deliver gives an event to the handler.
func (s *shop) deliver(eventID, paymentID string) error {
	msg := order(eventID)
	msg.Payload = []byte(paymentID)
	_, err := s.Middleware.Middleware(s.pay)(msg)
	return err
}

// theCall is the one that most tests make.
var theCall = idempotency.CallID{Name: "capture", Key: "P-1"}

// expiring is a context that leads to the transaction once. So the rest of Once runs as if the handler had returned.
type expiring struct {
	context.Context
	isUsed bool
}

func (c *expiring) Value(key any) any {
	if c.isUsed {
		return nil
	}
	c.isUsed = true
	return c.Context.Value(key)
}

func TestCall(t *testing.T) {
	t.Parallel()

	inBubble(t, "IsMadeOnceForAllDeliveriesAndEvents", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))

		for _, eventID := range []string{"1", "1", "2"} {
			require.NoError(t, s.deliver(eventID, "P-1"))
		}

		require.Equal(t, []string{"capture/P-1"}, s.charges)
		require.Equal(t, []string{"charge 1 of P-1", "charge 1 of P-1"}, s.store.Effects())
		require.Equal(t, []idempotency.Outcome{idempotency.Processed, idempotency.Duplicate, idempotency.Processed}, s.outcomes())
		require.Equal(t, 1, s.observed()[0].Attempt, "the handler began again, which is not a retry")
		require.Empty(t, s.logs.All())
	})

	inBubble(t, "HoldsNoTransaction", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(ctx context.Context, _ int) error {
			_, err := idempotency.TxFromContext[*idempotencytest.MemTx](ctx)
			require.ErrorIs(t, err, idempotency.ErrNoTx)
			tx, _, err := s.store.Claim(ctx, idempotency.Claim{SubscriberID: "shipping", EventID: "1"})
			require.NoError(t, err, "another delivery can claim the event")
			return tx.Rollback(ctx)
		}

		require.NoError(t, s.deliver("1", "P-1"))
	})

	inBubble(t, "CommitsNothingBeforeItIsMade", func(t *testing.T) {
		s := openShop(t)
		runs := 0
		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			runs++
			if _, err := s.pay(msg); err != nil {
				require.ErrorContains(t, err, "the middleware makes the call and runs the handler again")
				return nil, record(msg.Context(), "the handler hides the error")
			}
			return nil, nil
		})(order("1"))

		require.NoError(t, err)
		require.Equal(t, 2, runs)
		require.Equal(t, []string{`charge 1 of {"order":1}`}, s.store.Effects())
	})

	inBubble(t, "CommitsNothingIfTheHandlerReturnsMeanwhile", func(t *testing.T) {
		s := openShop(t)
		runs := 0
		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			runs++
			_, err := s.capture.Once(&expiring{Context: msg.Context()}, "P-1", payment{"P-1"})
			return nil, record(msg.Context(), fmt.Sprintf("run %d: %t", runs, err == nil))
		})(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"run 2: true"}, s.store.Effects())
	})

	inBubble(t, "MayFollowAnotherCall", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))
		handle := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			for _, id := range []string{"P-1", "P-2", "P-1"} {
				r, err := s.capture.Once(msg.Context(), id, payment{id})
				if err != nil {
					return nil, err
				}
				if err := record(msg.Context(), r.Charge); err != nil {
					return nil, err
				}
			}
			return nil, nil
		})

		_, err := handle(order("1"))

		require.NoError(t, err)
		require.Equal(t, []string{"charge 1 of P-1", "charge 2 of P-2", "charge 1 of P-1"}, s.store.Effects())
	})

	inBubble(t, "IsMadeByOneOfSeveralDeliveries", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(context.Context, int) error { <-time.After(20 * time.Second); return nil }
		errs := make(chan error)
		for _, eventID := range []string{"1", "1", "2"} {
			go func() { errs <- s.deliver(eventID, "P-1") }()
		}
		for range 3 {
			require.NoError(t, <-errs)
		}

		require.Len(t, s.charges, 1)
		require.Equal(t, []string{"charge 1 of P-1", "charge 1 of P-1"}, s.store.Effects())
	})

	inBubble(t, "OutlivesTheRouter", func(t *testing.T) {
		s := openShop(t)
		ctx, cancel := context.WithCancel(t.Context())
		s.answer = func(ctx context.Context, _ int) error {
			cancel()
			<-time.After(20 * time.Second)
			return ctx.Err()
		}
		msg := order("1")
		msg.SetContext(ctx)

		_, err := s.Middleware.Middleware(s.pay)(msg)

		require.NoError(t, err)
		require.False(t, msg.Ack(), "it is nacked")
		require.NoError(t, s.deliver("1", `{"order":1}`))
		require.Len(t, s.charges, 1)
	})

	inBubble(t, "IsRefusedIfTheHandlerIgnoresTheAnswer", func(t *testing.T) {
		s := openShop(t)
		isCancelled := false
		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			if isCancelled { // while the call was under way
				return nil, nil
			}
			isCancelled = true
			return s.pay(msg)
		})(order("1"))

		require.ErrorContains(t, err, "the handler did not ask for the answer again")
		require.Equal(t, []idempotency.Outcome{idempotency.Refused}, s.outcomes())
	})

	inBubble(t, "IsRefusedIfTheKeyIsNewEachTime", func(t *testing.T) {
		s := openShop(t)

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := s.capture.Once(msg.Context(), rand.Text(), payment{"P-1"})
			return nil, err
		})(order("1"))

		require.ErrorContains(t, err, "derive the operation key from the message")
		require.Len(t, s.charges, 1)
	})

	inBubble(t, "IsNotRepeatedWithANewKey", func(t *testing.T) {
		s := openShop(t)
		s.capture.Repeat = time.Hour
		s.answer = func(_ context.Context, charge int) error {
			if charge == 1 {
				return errTimeout
			}
			return nil
		}

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := s.capture.Once(msg.Context(), rand.Text(), payment{"P-1"})
			return nil, err
		})(order("1"))

		require.ErrorContains(t, err, "derive the operation key from the message")
		require.Len(t, s.charges, 1)
	})

	// Such as an order's ID with the second.
	for name, step := range map[string]time.Duration{"DuringTheCall": 2 * time.Second, "AfterTheCall": 0} {
		inBubble(t, "IsRefusedIfTheKeyContainsTheTime/"+name, func(t *testing.T) {
			s := openShop(t)
			s.answer = func(context.Context, int) error { <-time.After(step); return nil }
			s.store.commit = func(context.Context) error {
				s.store.commit = nil
				<-time.After(2 * time.Second)
				return errDown
			}

			_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				_, err := s.capture.Once(msg.Context(), fmt.Sprint("O-1 ", time.Now().Unix()), payment{"P-1"})
				return nil, err
			})(order("1"))

			require.ErrorContains(t, err, "derive the operation key from the message")
			require.Len(t, s.charges, 1)
		})
	}

	inBubble(t, "IsMadeOnceInAnyOrder", func(t *testing.T) {
		for range 100 {
			s := openShop(t)
			parcels := map[string]bool{"P-1": true, "P-2": true, "P-3": true, "P-4": true, "P-5": true}

			_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				for parcel := range parcels { // in random order
					if _, err := s.capture.Once(msg.Context(), parcel, payment{"the same"}); err != nil {
						return nil, err
					}
				}
				return nil, nil
			})(order("1"))

			require.NoError(t, err)
			require.Len(t, s.charges, len(parcels))
			require.Equal(t, []idempotency.Outcome{idempotency.Processed}, s.outcomes())
		}
	})

	inBubble(t, "IsRefusedForAnotherRequest", func(t *testing.T) {
		s := openShop(t)
		require.NoError(t, s.deliver("1", "P-1"))

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := s.capture.Once(msg.Context(), "P-1", payment{"P-2"})
			return nil, err
		})(order("2"))

		require.ErrorContains(t, err, `call "capture/P-1": the operation key was used before with another request`)
		require.Equal(t, idempotency.Refused, s.outcomes()[1])
	})

	inBubble(t, "IsRefusedForAnotherRequestOfTheSameHandler", func(t *testing.T) {
		s := openShop(t)

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			_, err := s.capture.Once(msg.Context(), "O-1", payment{"deposit"})
			if err == nil {
				_, err = s.capture.Once(msg.Context(), "O-1", payment{"rest"})
			}
			return nil, err
		})(order("1"))

		require.ErrorContains(t, err, `call "capture/O-1": the operation key was used before with another request`)
	})
}

// A call may fail before, while or after the other service executes it.
func TestFailedCall(t *testing.T) {
	t.Parallel()
	failTwice := func(err error) func(context.Context, int) error {
		return func(_ context.Context, charge int) error {
			if charge <= 2 {
				return err
			}
			return nil
		}
	}

	inBubble(t, "IsRepeatedWithTheSameKey", func(t *testing.T) {
		s := openShop(t)
		s.capture.Repeat = time.Hour
		s.answer = failTwice(errTimeout)

		require.NoError(t, s.deliver("1", "P-1"))

		require.Equal(t, []string{"capture/P-1", "capture/P-1", "capture/P-1"}, s.charges)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Retried, idempotency.Processed}, s.outcomes())
	})

	inBubble(t, "IsRepeatedForAMinute", func(t *testing.T) {
		s := openShop(t)
		s.capture.Repeat = time.Hour
		s.answer = func(context.Context, int) error { return errTimeout }
		began := time.Now()

		err := s.deliver("1", "P-1")

		require.ErrorIs(t, err, errTimeout)
		require.Greater(t, time.Since(began), time.Minute)
		require.Equal(t, `error: messages wait for the database or another service: call "capture/P-1": no answer came`, s.logs.All()[0])
		s.answer = failTwice(nil)
		require.NoError(t, s.deliver("1", "P-1"))
	})

	for name, notSent := range map[string]error{
		"NotExecuted": fmt.Errorf("%w: 503", idempotency.ErrNotExecuted),
		"NoServer":    fmt.Errorf("POST: %w", &net.OpError{Op: "dial", Err: errors.New("connection refused")}),
	} {
		inBubble(t, "IsMadeAgainIfItWasNotExecuted/"+name, func(t *testing.T) {
			s := openShop(t)
			s.answer = failTwice(notSent)

			require.NoError(t, s.deliver("1", "P-1"))

			require.Len(t, s.charges, 3)
		})
	}

	inBubble(t, "IsUncertainIfDoSaysSoDespiteAFailedDial", func(t *testing.T) {
		s := openShop(t)
		s.answer = failTwice(errors.Join(idempotency.ErrUncertain, &net.OpError{Op: "dial", Err: errTimeout}))

		for range 2 {
			require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrUncertain)
		}

		require.Len(t, s.charges, 1)
	})

	inBubble(t, "IsUncertainUntilAPersonAnswersIt", func(t *testing.T) {
		s := openShop(t)
		s.answer = failTwice(errTimeout)
		for range 2 {
			err := s.deliver("1", "P-1")
			require.ErrorIs(t, err, idempotency.ErrUncertain)
			require.ErrorContains(t, err, `idempotency: event "shipping/1": call "capture/P-1": the call may have been executed`)
		}
		require.Equal(t, []idempotency.Outcome{idempotency.Refused, idempotency.Refused}, s.outcomes())
		require.Len(t, s.charges, 1)
		open, err := s.store.OpenCalls(t.Context(), "", time.Second, 10)
		require.NoError(t, err)
		require.Len(t, open, 1)

		_, err = s.store.AnswerCall(t.Context(), open[0].CallID, []byte(`{"Charge":"by hand"}`))
		require.NoError(t, err)

		require.NoError(t, s.deliver("1", "P-1"))
		require.Len(t, s.charges, 1)
		require.Equal(t, []string{"by hand"}, s.store.Effects())
	})

	inBubble(t, "IsUncertainUntilAPersonForgetsIt", func(t *testing.T) {
		s := openShop(t)
		s.answer = failTwice(errTimeout)
		require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrUncertain)
		isForgotten, err := s.store.ForgetCall(t.Context(), theCall)
		require.NoError(t, err)
		require.False(t, isForgotten, "the provider may still execute it")
		wait(30 * time.Second)

		isForgotten, err = s.store.ForgetCall(t.Context(), theCall)

		require.NoError(t, err)
		require.True(t, isForgotten)
		s.answer = failTwice(nil)
		require.NoError(t, s.deliver("1", "P-1"))
		require.Len(t, s.charges, 2)
	})

	inBubble(t, "IsUncertainWhenItMustNotBeRepeatedAnyMore", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))
		s.capture.Repeat = time.Hour
		s.answer = func(context.Context, int) error { return errTimeout }
		began := time.Now()
		require.ErrorIs(t, s.deliver("1", "P-1"), errTimeout)
		made := len(s.charges)
		wait(time.Until(began.Add(time.Hour - 30*time.Second))) // one more attempt might arrive too late

		require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrUncertain)

		require.Len(t, s.charges, made)
	})

	inBubble(t, "IsLookedUpOnceItCannotBeUnderWay", func(t *testing.T) {
		s := openShop(t)
		s.answer = failTwice(errTimeout)
		began := time.Now()
		s.capture.Find = func(_ context.Context, key string, p payment) (receipt, error) {
			require.GreaterOrEqual(t, time.Since(began), 30*time.Second)
			require.Equal(t, "capture/P-1", key)
			return receipt{"found " + p.ID}, nil
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 1)
		require.Equal(t, []string{"found P-1"}, s.store.Effects())
	})

	inBubble(t, "IsNotRepeatedBecauseItWasNotFound", func(t *testing.T) {
		s := openShop(t)
		s.answer = failTwice(errTimeout)
		s.capture.Find = func(context.Context, string, payment) (receipt, error) { return receipt{}, idempotency.ErrUncertain }

		for range 2 {
			require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrUncertain)
		}

		require.Len(t, s.charges, 1)
	})

	inBubble(t, "EndsAtItsTimeout", func(t *testing.T) {
		s := openShop(t)
		s.capture.Timeout = time.Minute
		s.answer = func(ctx context.Context, _ int) error { <-ctx.Done(); return ctx.Err() }
		began := time.Now()

		err := s.deliver("1", "P-1")

		require.ErrorIs(t, err, idempotency.ErrUncertain)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, time.Minute, time.Since(began))
	})

	inBubble(t, "IsNotMadeByAProcessThatStoodStill", func(t *testing.T) {
		s := openShop(t)
		began := time.Now()
		s.ledger.begin = func() error {
			if time.Now().Equal(began) {
				<-time.After(time.Minute)
			}
			return nil
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 1)
		require.Equal(t, []idempotency.Outcome{idempotency.Retried, idempotency.Processed}, s.outcomes())
	})

	inBubble(t, "IsNotMadeInTheRestOfItsTimeout", func(t *testing.T) {
		s, began := openShop(t), time.Now()
		s.ledger.begin = func() error {
			if time.Since(began) < 5*time.Minute {
				<-time.After(29 * time.Second)
			}
			return nil
		}
		s.answer = func(ctx context.Context, _ int) error { <-time.After(2 * time.Second); return ctx.Err() }

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 1)
	})

	inBubble(t, "MayPanic", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(context.Context, int) error { panic("nil map") }

		require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrUncertain)
	})

	inBubble(t, "ReturnsTheMessageToTheBrokerAfterGoexit", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(context.Context, int) error { runtime.Goexit(); return nil }
		msg := order("1")

		go func() { _, _ = s.Middleware.Middleware(s.pay)(msg) }()

		select {
		case <-msg.Nacked():
		case <-time.After(time.Minute):
			require.Fail(t, "it is neither acked nor nacked")
		}
	})
}

// TestCallRepeatedByTheHTTPClient lets a provider charge and then crash. net/http sends the request again, which finds no server.
func TestCallRepeatedByTheHTTPClient(t *testing.T) {
	t.Parallel()
	s := openShop(t)
	var provider *httptest.Server
	provider = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost {
			_ = provider.Listener.Close()
			panic(http.ErrAbortHandler)
		}
	}))
	t.Cleanup(provider.Close)
	send := func(ctx context.Context, method string) error {
		req, err := http.NewRequestWithContext(ctx, method, provider.URL, http.NoBody)
		require.NoError(t, err)
		req.Header.Set("Idempotency-Key", "1")
		res, err := provider.Client().Do(req)
		if err == nil {
			err = res.Body.Close()
		}
		return err
	}
	// net/http repeats only on a connection that it has used before, and it drops one whose writer takes 50 ms to report back.
	isKept := false
	warm := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{PutIdleConn: func(err error) { isKept = err == nil }})
	await.True(t, func() bool { return send(warm, http.MethodGet) == nil && isKept })
	s.answer = func(ctx context.Context, _ int) error { return send(ctx, http.MethodPost) }

	err := s.deliver("1", "P-1")

	require.ErrorIs(t, err, idempotency.ErrUncertain)
	require.ErrorContains(t, err, "dial")
	require.Len(t, s.charges, 1)
}

// A process may die at any moment. Then the record of its call stays, without an answer.
func TestCallOfADeadProcess(t *testing.T) {
	t.Parallel()
	for _, repeat := range []time.Duration{0, time.Hour} {
		inBubble(t, fmt.Sprintf("Repeat=%v", repeat), func(t *testing.T) {
			s := openShop(t)
			s.capture.Repeat = repeat
			_, err := s.store.BeginCall(t.Context(), idempotency.CallIntent{CallID: theCall, Request: []byte(`{"ID":"P-1"}`), Holder: "dead", Timeout: 30 * time.Second})
			require.NoError(t, err)
			began := time.Now()

			err = s.deliver("1", "P-1")

			require.InDelta(t, 30*time.Second, time.Since(began), float64(time.Second), "the other service may still execute it")
			require.Contains(t, s.logs.All()[0], `call "capture/P-1": an earlier attempt at this call may still be running at the provider; waiting for its response or for the call's Timeout to expire`)
			if repeat == 0 {
				require.ErrorIs(t, err, idempotency.ErrUncertain)
				require.Empty(t, s.charges)
				return
			}
			require.NoError(t, err)
			require.Len(t, s.charges, 1)
		})
	}
}

func TestWaitForACallEndsWhenTheRouterCloses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openShop(t)
		_, err := s.store.BeginCall(t.Context(), idempotency.CallIntent{CallID: theCall, Holder: "another", Timeout: time.Hour})
		require.NoError(t, err)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		msg := order("1")
		msg.SetContext(ctx)
		msg.Payload = []byte("P-1")

		_, err = s.Middleware.Middleware(s.pay)(msg)

		require.NoError(t, err)
		require.False(t, msg.Ack(), "it is nacked")
	})
}

func TestLedger(t *testing.T) {
	t.Parallel()

	for _, step := range []string{"begin", "end"} {
		inBubble(t, "HoldsMessagesWhileTheDatabaseIsDown/"+step, func(t *testing.T) {
			s := openShop(t, idempotency.WithRetries(0))
			recovery := time.Now().Add(3 * time.Minute)
			fail := func() error {
				if time.Now().Before(recovery) {
					return errors.New("connection refused")
				}
				return nil
			}
			if step == "begin" {
				s.ledger.begin = fail
			} else {
				s.ledger.end = fail
			}

			require.NoError(t, s.deliver("1", "P-1"))

			require.WithinRange(t, time.Now(), recovery, recovery.Add(5*time.Second))
			require.Len(t, s.charges, 1)
			require.Equal(t, []string{"charge 1 of P-1"}, s.store.Effects())
		})
	}

	inBubble(t, "MayTakeLongAndIsLoggedThen", func(t *testing.T) {
		s := openShop(t)
		s.ledger.end = func() error { <-time.After(time.Hour); return nil }

		require.NoError(t, s.deliver("1", "P-1"))

		require.Equal(t, []string{
			"error: messages wait for a call to another service: the wait has lasted more than 1m0s",
			"info: no message waits for a call to another service any longer",
		}, s.logs.All())
	})

	inBubble(t, "SavesTheAnswerBeforeTheHandlerRunsAgain", func(t *testing.T) {
		s := openShop(t)
		s.ledger.end = func() error {
			s.ledger.end = nil
			return errors.New("connection reset")
		}
		isCancelled := false

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			if isCancelled { // while the call was under way
				return nil, nil
			}
			isCancelled = true
			return s.pay(msg)
		})(order("1"))

		require.ErrorContains(t, err, "the handler did not ask for the answer again")
	})

	inBubble(t, "LosesAnAnswerBeforeTheCall", func(t *testing.T) {
		s := openShop(t)
		lost := errors.New("connection reset")
		s.ledger.begun = func() (err error) {
			err, lost = lost, nil
			return err
		}

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 1)
	})

	inBubble(t, "KeepsTheRecordOfAnEarlierAttemptIfItFails", func(t *testing.T) {
		s := openShop(t)
		s.capture.Find = func(context.Context, string, payment) (receipt, error) { return receipt{"found"}, nil }
		s.answer = func(context.Context, int) error {
			s.ledger.begin = func() error { s.ledger.begin = nil; return errDown }
			return errTimeout
		}
		s.ledger.begin = func() error { s.ledger.begin = nil; return errDown }

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 1)
	})

	inBubble(t, "KeepsNoRecordOfRepeatableCallsThatWereNotMade", func(t *testing.T) {
		s := openShop(t)
		s.capture.Repeat = time.Hour
		s.ledger.begun = func() error { s.ledger.begun = nil; return errDown }
		s.answer = func(context.Context, int) error { return idempotency.Permanent(idempotency.ErrNotExecuted) }

		require.ErrorIs(t, s.deliver("1", "P-1"), idempotency.ErrNotExecuted)

		record, err := s.store.LookupCall(t.Context(), theCall)
		require.NoError(t, err)
		require.Nil(t, record)
	})

	inBubble(t, "IsDownTogetherWithTheOtherService", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))
		recovery := time.Now().Add(3 * time.Minute)
		failWith := func(err error) error {
			if time.Now().Before(recovery) {
				return err
			}
			return nil
		}
		s.answer = func(context.Context, int) error { return failWith(idempotency.ErrNotExecuted) }
		s.ledger.end = func() error { return failWith(errors.New("connection refused")) }

		require.NoError(t, s.deliver("1", "P-1"))

		require.Len(t, s.charges, 2)
	})

	inBubble(t, "IsNeededForCalls", func(t *testing.T) {
		s := openShop(t)
		m, err := idempotency.New(struct{ idempotency.Store }{s.store}, subscriber, idempotency.WithLogger(s.logs.Brief()))
		require.NoError(t, err)

		_, err = m.Middleware(s.pay)(order("1"))

		require.NoError(t, err, "it is nacked")
		require.Contains(t, s.logs.All()[1], "needs a store that implements CallLedger, but struct { idempotency.Store } doesn't")
	})
}

func TestOnce(t *testing.T) {
	t.Parallel()

	for want, change := range map[string]func(c *idempotency.Call[payment, receipt]){
		"invalid Call.Name: the value is empty": func(c *idempotency.Call[payment, receipt]) { c.Name = "" },
		"the Do function must not be nil":       func(c *idempotency.Call[payment, receipt]) { c.Do = nil },
		"the Timeout field must not be negative": func(c *idempotency.Call[payment, receipt]) {
			c.Timeout = -time.Second
		},
		"must be longer than Timeout (30s)": func(c *idempotency.Call[payment, receipt]) { c.Repeat = 30 * time.Second },
	} {
		inBubble(t, "RefusesAWrongCall/"+want, func(t *testing.T) {
			s := openShop(t)
			change(&s.capture)

			_, err := s.capture.Once(t.Context(), "P-1", payment{})

			require.ErrorIs(t, err, idempotency.ErrSetup)
			require.ErrorContains(t, err, want)
		})
	}

	inBubble(t, "RefusesAnInvalidKey", func(t *testing.T) {
		for _, key := range []string{"", "\x00", strings.Repeat("x", idempotency.MaxEventIDLength+1)} {
			s := openShop(t, idempotency.WithRetries(0))

			_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				_, _ = s.capture.Once(msg.Context(), key, payment{}) // the handler hides the error
				return nil, record(msg.Context(), "unpaid")
			})(order("1"))

			require.ErrorContains(t, err, "invalid operation key")
			require.Empty(t, s.store.Effects())
			require.Empty(t, s.charges)
		}
	})

	inBubble(t, "NeedsTheContextOfAMessage", func(t *testing.T) {
		_, err := openShop(t).capture.Once(t.Context(), "P-1", payment{})
		require.ErrorIs(t, err, idempotency.ErrNoTx)
	})
}
