package idempotency_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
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

					require.ErrorContains(t, err, "take the operation key from the message")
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

	inBubble(t, "LetsAReplayWithAStableKeySucceed", func(t *testing.T) {
		s, msg := openShop(t), order("1")
		require.Error(t, s.deliverKeys(msg, randomKey, nil))
		msg.Ack()

		require.NoError(t, s.deliverKeys(order("1"), func() []string { return []string{"P-1", "P-2"} }, nil))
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
