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
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// deliverKeys delivers an event whose handler makes a call for each key, with the key in its request.
// It ends an endless series itself, so that a test fails rather than hangs.
func (s *shop) deliverKeys(msg *message.Message, keys func() []string, result error) error {
	_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
		if len(s.charges) > 500 {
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

	inBubble(t, "MayBeDeliberateForADeadLetter", func(t *testing.T) {
		s := openShop(t)

		for try := range 10 {
			msg := order("1")
			err := s.deliverKeys(msg, func() []string { return []string{fmt.Sprint("P-1/", try)} }, errPaper)
			msg.Ack()
			require.ErrorIs(t, err, errPaper)
		}

		require.Len(t, s.charges, 10)
	})

	inBubble(t, "IsCaughtIfEachRedeliveryHasItsOwn", func(t *testing.T) {
		s := openShop(t, idempotency.WithRetries(0))

		for try := range 10 {
			for _, id := range []string{"1", "2"} {
				keys := func() []string { return []string{"deposit " + id, fmt.Sprint(id, "/", try)} }
				require.Error(t, s.deliverKeys(order(id), keys, errPaper))
			}
		}

		require.Len(t, s.charges, 2*5)
	})

	inBubble(t, "IsExcusedOnlyOnceByAHandlersFailure", func(t *testing.T) {
		s := openShop(t)

		for _, keys := range []func() []string{script("P-1"), randomKey, randomKey, randomKey} {
			msg := order("1")
			require.Error(t, s.deliverKeys(msg, keys, errPaper))
			msg.Ack()
		}

		require.Len(t, s.charges, 1+3)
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

		// After one more call, the handler happens on a key that the first delivery has refused.
		require.Error(t, s.deliverKeys(order("1"), func() []string {
			if len(s.charges) > 3 {
				return []string{"500"}
			}
			runs++
			return []string{"new"}
		}, nil))

		require.Len(t, s.charges, 4)
		require.Equal(t, limits.RunsBeforeLastUnprovenCall+1, runs)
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
	const patience = limits.RunsBeforeLastUnprovenCall

	// Commas separate the runs. callsAfter lists the runs that lead to a call.
	for name, test := range map[string]struct {
		runs       string
		callsAfter []int
		isChanging bool
	}{
		"TwoUnusedCalls":          {"a, b, c", []int{1, 2, 3}, false},
		"LastUnprovenCall":        {"a, b, c, d", []int{1, 2, 3, 4 + patience}, true},
		"LatestCallIsAskedAgain":  {"a, b, c, d, c d", []int{1, 2, 3, 5}, false},
		"DroppedCallIsAskedAgain": {"a, b, c, a d, e", []int{1, 2, 3, 4, 5 + patience}, true},
		"KeyPrecedesLatestCall":   {"a, b, c, e, c d, e", []int{1, 2, 3, 5, 6}, true},
		"EachCallRestartsTheWait": {"a, b, c, d, d, c d, e", []int{1, 2, 3, 6, 7 + patience}, true},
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
				require.ErrorContains(t, err, s.charges[1], "the error names the dropped calls")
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
