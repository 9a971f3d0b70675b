package idempotency_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// deliverKeys delivers an event whose handler makes a call for each key, with the key in its request.
// It ends an endless series itself, so that a test fails rather than hangs.
func (s *shop) deliverKeys(msg *message.Message, keys func() []string, result error) error {
	_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		if len(s.charges) > 2*limits.MaxStableKeyCalls {
			return nil, idempotency.Permanent(errors.New("the calls have no end"))
		}
		for _, key := range keys() {
			if _, err := s.capture.Once(msg.Context(), key, payment{key}); err != nil {
				return nil, err
			}
		}
		return nil, result
	})(msg)
	return err
}

func randomKey() []string { return []string{rand.Text()} }

// script returns the keys of one run after another, and then keeps returning those of the last.
func script(runs ...string) func() []string {
	return func() []string {
		keys := strings.Fields(runs[0])
		if len(runs) > 1 {
			runs = runs[1:]
		}
		return keys
	}
}

func shuffledKeys(prefix string, n int) (keys []string) {
	for _, i := range mathrand.Perm(n) {
		keys = append(keys, fmt.Sprint(prefix, "-", i))
	}
	return keys
}

func TestChangingKeyEndsAfterAFewCalls(t *testing.T) {
	t.Parallel()
	second := func() string { return time.Now().Format(time.TimeOnly) }

	for name, test := range map[string]struct {
		keys  func() []string
		calls int
	}{
		"Random":             {randomKey, 3},
		"Clock":              {func() []string { return []string{second()} }, 4},
		"AfterACorrectCall":  {func() []string { return []string{"deposit", rand.Text()} }, 4},
		"ClockInRandomOrder": {func() []string { return shuffledKeys(second(), 5) }, 4},
	} {
		// An ack stands for a dead letter that a requeuer sends back.
		for answer, end := range map[string]func(*message.Message) bool{
			"Nack": (*message.Message).Nack,
			"Ack":  (*message.Message).Ack,
		} {
			inBubble(t, name+"/"+answer, func(t *testing.T) {
				s := openShop(t)
				s.answer = func(context.Context, int) error { <-time.After(2 * time.Second); return nil }

				for range 3 {
					msg := order("1")
					err := s.deliverKeys(msg, test.keys, nil)
					end(msg)

					require.ErrorContains(t, err, "derive the operation key from the message")
					require.Len(t, s.charges, test.calls)
					require.ErrorContains(t, err, s.charges[test.calls-1])
				}
				require.NoError(t, s.deliver("2", "P-2"), "other events are not affected")
			})
		}
	}
}

func TestKeyFromTheClock(t *testing.T) {
	t.Parallel()

	for _, tick := range []time.Duration{time.Nanosecond, time.Millisecond, time.Second} {
		for _, latency := range []time.Duration{2 * time.Millisecond, 900 * time.Millisecond, 20 * time.Second} {
			inBubble(t, fmt.Sprint(tick, "/", latency), func(t *testing.T) {
				s := openShop(t)
				s.answer = func(context.Context, int) error { <-time.After(latency); return nil }
				keys := func() []string { return []string{fmt.Sprint(time.Now().UnixNano() / int64(tick))} }
				began := time.Now()

				for range 10 {
					require.Error(t, s.deliverKeys(order("1"), keys, errPaper))
				}

				require.LessOrEqual(t, len(s.charges), 4)
				require.Less(t, time.Since(began), 3*time.Minute, "in simulated time, the trials have an end")
			})
		}
	}

	inBubble(t, "WithMovingRows", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(context.Context, int) error { <-time.After(100 * time.Millisecond); return nil }
		keys := func() []string { return []string{fmt.Sprint(len(s.charges), "/", time.Now().Unix())} }

		require.ErrorContains(t, s.deliverKeys(order("1"), keys, nil), "a new operation key")

		require.Less(t, len(s.charges), 30)
	})

	inBubble(t, "AfterAnotherCallWithStableKeys", func(t *testing.T) {
		s, mails := openShop(t), 0
		s.answer = func(context.Context, int) error { <-time.After(time.Second); return nil }
		mail := idempotency.Call[int, int]{Name: "mail", Do: func(context.Context, string, int) (int, error) {
			<-time.After(time.Second)
			mails++
			return mails, nil
		}}

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			for i := range 10 {
				customer := (mails + i) % 10
				if _, err := mail.Once(msg.Context(), fmt.Sprint(customer), customer); err != nil {
					return nil, err
				}
			}
			key := time.Now().Format(time.TimeOnly)
			_, err := s.capture.Once(msg.Context(), key, payment{key})
			return nil, err
		})(order("1"))

		require.ErrorContains(t, err, "a new operation key")
		require.Len(t, s.charges, 4)
	})
}

func TestStableKeysThatReplaceEachOther(t *testing.T) {
	t.Parallel()

	// movingRows returns the customers in the order of their last call.
	movingRows := func(s *shop, customers int) func() []string {
		return func() (keys []string) {
			for i := range customers {
				keys = append(keys, fmt.Sprint((len(s.charges)+i)%customers))
			}
			return keys
		}
	}

	for name, test := range map[string]struct {
		customers        int
		latency, timeout time.Duration
	}{
		"Few":  {10, time.Millisecond, 20 * time.Millisecond},
		"Many": {200, 50 * time.Millisecond, 12 * time.Second},
		"Slow": {20, 20 * time.Second, 402 * time.Second},
	} {
		inBubble(t, "MovingRows/"+name, func(t *testing.T) {
			s, msg := openShop(t), order("1")
			s.answer = func(context.Context, int) error { <-time.After(test.latency); return nil }
			ctx, cancel := context.WithTimeout(t.Context(), test.timeout)
			defer cancel()
			msg.SetContext(ctx)

			require.NoError(t, s.deliverKeys(msg, movingRows(s, test.customers), nil))

			require.Len(t, s.charges, test.customers)
			require.Equal(t, []idempotency.Outcome{idempotency.Processed}, s.outcomes())
		})
	}

	inBubble(t, "NextUnmailedCustomer", func(t *testing.T) {
		s, customers := openShop(t), 0
		next := func() []string {
			if len(s.charges) == customers {
				return nil
			}
			return []string{fmt.Sprint(len(s.charges))}
		}

		// The last run finds nobody and uses no response, but a redelivery can still make calls.
		for _, customers = range []int{4, 20} {
			err := s.deliverKeys(order("1"), next, nil)

			require.ErrorContains(t, err, fault.UnusedAnswerText)
			require.NotContains(t, err.Error(), fault.ChangingKeyText)
			require.Len(t, s.charges, customers)
		}
	})

	for answer, end := range map[string]func(*message.Message) bool{
		"Nack": (*message.Message).Nack,
		"Ack":  (*message.Message).Ack,
	} {
		inBubble(t, "NewKeyAfterEachFailure/"+answer, func(t *testing.T) {
			s := openShop(t, idempotency.WithRetries(0))

			for try := range 20 {
				msg := order("1")
				require.ErrorIs(t, s.deliverKeys(msg, script(fmt.Sprint("deposit P-1/", try)), errPaper), errPaper)
				end(msg)
			}

			require.Len(t, s.charges, 1+20)
		})
	}

	inBubble(t, "NewKeyAfterEachFailure/SameRequest", func(t *testing.T) {
		s, try := openShop(t), 0
		handler := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			if _, err := s.capture.Once(msg.Context(), fmt.Sprint(try), payment{"P-1"}); err != nil {
				return nil, err
			}
			if try == 1 {
				return nil, nil
			}
			try++
			return nil, errPaper
		})

		_, err := handler(order("1"))
		require.ErrorContains(t, err, fault.ChangingKeyText, "a retry in place can't drop the first call")
		_, err = handler(order("1"))

		require.NoError(t, err)
		require.Len(t, s.charges, 2)
	})

	inBubble(t, "NewKeysInAnyOrderAfterEachFailure", func(t *testing.T) {
		for range 20 {
			s := openShop(t, idempotency.WithRetries(0))

			for try := range 6 {
				keys := func() []string { return shuffledKeys(fmt.Sprint("try-", try), 8) }
				require.ErrorIs(t, s.deliverKeys(order("1"), keys, errPaper), errPaper)
				wait(time.Second)
			}

			require.Len(t, s.charges, 6*8)
		}
	})

	inBubble(t, "TrialOutlastsATimeout", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))

		for range 20 {
			msg := order("1")
			ctx, cancel := context.WithTimeout(t.Context(), 800*time.Millisecond)
			msg.SetContext(ctx)
			try := len(s.charges)

			// An interrupted trial nacks the message, and goes on with the redelivery.
			if err := s.deliverKeys(msg, script(fmt.Sprint(try)), errPaper); err != nil {
				require.ErrorIs(t, err, errPaper)
			}
			cancel()
		}

		require.Greater(t, len(s.charges), 15)
	})

	inBubble(t, "HaveALimit", func(t *testing.T) {
		s, runs := openShop(t), 0
		keys := func() []string { runs++; return []string{fmt.Sprint(len(s.charges))} }

		require.ErrorContains(t, s.deliverKeys(order("1"), keys, nil), "a new operation key")

		require.Len(t, s.charges, 1+limits.MaxStableKeyCalls)
		require.Less(t, runs, 3*limits.MaxStableKeyCalls)
	})
}

func TestChangingKeyAcrossDeliveries(t *testing.T) {
	t.Parallel()

	inBubble(t, "IsCaughtIfEachCallIsUncertain", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(context.Context, int) error { return errTimeout }

		for range 10 {
			msg := order("1")
			require.Error(t, s.deliverKeys(msg, randomKey, nil))
			msg.Ack()
		}

		require.Len(t, s.charges, 3)
	})

	inBubble(t, "IsCaughtIfItRepeatsByChance", func(t *testing.T) {
		s, random := openShop(t), mathrand.New(mathrand.NewPCG(1, 2))
		keys := func() []string { return []string{fmt.Sprint(random.IntN(10_000))} }
		require.ErrorContains(t, s.deliverKeys(order("1"), keys, nil), "a new operation key")
		calls := len(s.charges)

		require.Error(t, s.deliverKeys(order("1"), keys, nil))

		require.Len(t, s.charges, calls)
	})

	inBubble(t, "IsNotExcusedByAHandlersFailure", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))

		for range 10 {
			for _, id := range []string{"1", "2"} {
				msg := order(id)
				keys := func() []string { return []string{"deposit " + id, id + time.Now().Format(time.TimeOnly)} }
				require.Error(t, s.deliverKeys(msg, keys, errPaper))
				msg.Ack()
			}
			wait(time.Second)
		}

		require.Len(t, s.charges, 2*(1+4))
	})

	inBubble(t, "IsForgottenOnceTheEventSucceeds", func(t *testing.T) {
		s := openShop(t)

		for replay := range 10 {
			require.NoError(t, s.deliverKeys(order("1"), script(fmt.Sprint(replay)), nil))
			_, err := s.store.Forget(t.Context(), idempotency.Key{SubscriberID: "shipping", EventID: "1"})
			require.NoError(t, err)
		}

		require.Len(t, s.charges, 10)
	})

	inBubble(t, "GetsMoreRerunsOnlyAsADeadLetter", func(t *testing.T) {
		s, runs := openShop(t), 0
		keys := func() []string { runs++; return []string{fmt.Sprint(runs)} }
		runsOf := func(end func(*message.Message) bool) int {
			msg, before := order("1"), runs
			require.ErrorContains(t, s.deliverKeys(msg, keys, nil), "a new operation key")
			end(msg)
			return runs - before
		}

		require.Equal(t, 3+3*limits.SuspectRunsPerCall+limits.MaxSuspectRuns, runsOf((*message.Message).Nack))
		require.Equal(t, 1, runsOf((*message.Message).Ack))
		require.Equal(t, limits.MaxSuspectRuns, runsOf((*message.Message).Nack))

		require.NoError(t, s.deliverKeys(order("1"), script("1 2 3"), nil), "the calls that were made keep their responses")
		require.Len(t, s.charges, 3)
	})

	inBubble(t, "LeavesADeadLetterNoOldProof", func(t *testing.T) {
		s, msg, runs := openShop(t), order("1"), 0
		require.Error(t, s.deliverKeys(msg, func() []string { runs++; return []string{fmt.Sprint(runs)} }, nil))
		msg.Ack()
		runs = 0

		// After one more call, the handler happens on keys that the first delivery has refused.
		require.Error(t, s.deliverKeys(order("1"), func() []string {
			runs++
			if runs <= 2 {
				return []string{"new"}
			}
			return []string{fmt.Sprint(500 + runs)}
		}, nil))

		require.Len(t, s.charges, 4)
	})

	inBubble(t, "LetsAReplayWithAStableKeySucceed", func(t *testing.T) {
		s, msg := openShop(t), order("1")
		require.Error(t, s.deliverKeys(msg, randomKey, nil))
		msg.Ack()

		require.NoError(t, s.deliverKeys(order("1"), func() []string { return []string{"P-1", "P-2"} }, nil))
	})
}

func TestCallWaitsOnlyForMissingProof(t *testing.T) {
	t.Parallel()

	// Commas separate the runs. callsAfter lists the runs that lead to a call.
	for name, test := range map[string]struct {
		runs       string
		callsAfter []int
		isChanging bool
	}{
		"TwoUnusedCalls":          {"a, b, c", []int{1, 2, 3}, false},
		"LastUnprovenCall":        {"a, b, c, d", []int{1, 2, 3, 5}, false},
		"AbandonedKey":            {"a, b, c, x, d", []int{1, 2, 3, 6}, true},
		"StableKeys":              {"a, b, c, d, d, e, e, e, f", []int{1, 2, 3, 5, 8, 10}, false},
		"InterruptedTrial":        {"a, b, c, d, d, e, e, x, e", []int{1, 2, 3, 5, 9}, true},
		"RandomAfterStableKeys":   {"a, b, c, d, d, e, e, e, x, y, f", []int{1, 2, 3, 5, 8, 12}, true},
		"LatestCallIsAskedAgain":  {"a, b, c, d, c d", []int{1, 2, 3, 5}, false},
		"DroppedCallIsAskedAgain": {"a, b, c, a d, e", []int{1, 2, 3, 4, 6}, false},
		"KeyPrecedesLatestCall":   {"a, b, c, e, c d, e", []int{1, 2, 3, 5, 6}, false},
	} {
		inBubble(t, name, func(t *testing.T) {
			s, next, runs := openShop(t), script(strings.Split(test.runs, ",")...), 0
			var callsAfter []int
			s.answer = func(context.Context, int) error { callsAfter = append(callsAfter, runs); return nil }

			err := s.deliverKeys(order("1"), func() []string { runs++; return next() }, nil)

			require.Equal(t, test.callsAfter, callsAfter)
			require.ErrorContains(t, err, fault.UnusedAnswerText)
			require.Equal(t, test.isChanging, strings.Contains(err.Error(), fault.ChangingKeyText))
			if test.isChanging {
				require.ErrorContains(t, err, s.charges[len(s.charges)-2], "the error names the dropped calls")
			}
		})
	}
}

func TestOtherCallWithTheSameRequestNeedsNoProof(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, names := openShop(t), script("capture notify", "notify capture")

		_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			for _, name := range names() {
				call := idempotency.Call[payment, receipt]{Name: name, Do: s.charge}
				if _, err := call.Once(msg.Context(), "P-1", payment{"P-1"}); err != nil {
					return nil, err
				}
			}
			return nil, nil
		})(order("1"))

		require.NoError(t, err)
		require.Len(t, s.charges, 2)
	})
}

func TestManyCallsSucceedInAnyOrder(t *testing.T) {
	t.Parallel()
	const calls = 200
	fixed := shuffledKeys("P", calls)
	rotated := func(by int) []string { return slices.Concat(fixed[by%calls:], fixed[:by%calls]) }

	for name, keysOfRun := range map[string]func(run int) []string{
		"Fixed":               func(int) []string { return fixed },
		"Shuffled":            func(int) []string { return shuffledKeys("P", calls) },
		"Rotating":            rotated,
		"ChangingAtFirst":     func(run int) []string { return rotated(min(run, 10)) },
		"ChangingNowAndAgain": func(run int) []string { return rotated(run / 7 * 31) },
	} {
		inBubble(t, name, func(t *testing.T) {
			s, runs := openShop(t, idempotency.WithRetries(0)), 0
			keys := func() []string { runs++; return keysOfRun(runs) }

			require.ErrorIs(t, s.deliverKeys(order("1"), keys, errPaper), errPaper)
			require.NoError(t, s.deliverKeys(order("1"), keys, nil))

			require.Len(t, s.charges, calls)
			if name == "Fixed" {
				require.Equal(t, 2*(calls+1), runs, "a fixed order needs no extra runs")
			}
		})
	}
}
