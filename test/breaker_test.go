package idempotency_test

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// failFor lets the provider answer with err until d has passed. Each call takes a moment, so that calls overlap.
func (s *shop) failFor(d time.Duration, err error) {
	began := time.Now()
	s.answer = func(context.Context, int) error {
		if <-time.After(time.Second); time.Since(began) < d {
			return err
		}
		return nil
	}
}

// payAll lets each worker deliver events of its own. It returns how many calls are left for a person.
func (s *shop) payAll(t *testing.T, workers, each int) int {
	t.Helper()
	var running sync.WaitGroup
	for w := range workers {
		running.Go(func() {
			for i := range each {
				id := strconv.Itoa(w*each + i)
				_ = s.deliver(id, id)
			}
		})
	}
	running.Wait()
	open, err := s.store.OpenCalls(t.Context(), "", 0, 1000)
	require.NoError(t, err)
	return len(open)
}

func TestUncertainCallsPause(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		err            error
		outage, repeat time.Duration
		hasFind        bool
		workers, open  int
	}{
		"Minute":           {err: errCarrier, outage: time.Minute, workers: 1, open: 6},
		"Hour":             {err: errCarrier, outage: time.Hour, workers: 1, open: 19},
		"Parallel":         {err: errCarrier, outage: time.Minute, workers: 8, open: 8 + 2 + 3},
		"RetryAfter":       {err: idempotency.UnavailableFor(errCarrier, time.Minute), outage: time.Minute, workers: 1, open: 3},
		"RememberedErrors": {err: idempotency.ErrUncertain, outage: time.Minute, repeat: time.Hour, workers: 1, open: 6},
		"FindFindsNothing": {err: errCarrier, outage: time.Hour, hasFind: true, workers: 1, open: 19},
	} {
		inBubble(t, name, func(t *testing.T) {
			s := openShop(t, idempotency.WithMaxHold(2*time.Hour))
			s.capture.Repeat = c.repeat
			if c.hasFind {
				s.capture.Find = func(context.Context, string, payment) (receipt, error) { return receipt{}, idempotency.ErrUncertain }
			}
			s.failFor(c.outage, c.err)

			open := s.payAll(t, c.workers, 40/c.workers)

			require.LessOrEqual(t, open, c.open)
			require.Len(t, s.charges, 40)
			require.Len(t, s.store.Effects(), 40-open)
		})
	}
	inBubble(t, "CallsThatWaitForAConnection", func(t *testing.T) {
		s, pool := openShop(t), make(chan struct{}, 1)
		s.ledger.begin = func() error { pool <- struct{}{}; <-time.After(time.Millisecond); <-pool; return nil }
		began := time.Now()
		s.answer = func(context.Context, int) error {
			return map[bool]error{true: errCarrier}[time.Since(began) < time.Second]
		}

		require.Equal(t, 3, s.payAll(t, 40, 1))
		require.Len(t, s.store.Effects(), 37)
	})
	inBubble(t, "NeitherSettledCallsNorOtherNames", func(t *testing.T) {
		s := openShop(t)
		s.failFor(3500*time.Millisecond, errCarrier)
		require.Equal(t, 3, s.payAll(t, 1, 3))

		_, err := s.store.AnswerCall(t.Context(), idempotency.CallID{Name: "capture", Key: "0"}, []byte("{}"))
		require.NoError(t, errors.Join(err, s.deliver("0", "0")))
		s.capture.Name = "refund"
		require.NoError(t, s.deliver("refund", "0"))

		require.NotContains(t, s.outcomes(), idempotency.Retried)
	})
	inBubble(t, "NotAfterAnswersOrPermanentErrors", func(t *testing.T) {
		s := openShop(t)
		s.answer = func(_ context.Context, n int) error {
			return []error{nil, errTimeout, errTimeout, idempotency.Permanent(errPaper)}[n%4]
		}

		s.payAll(t, 1, 12)

		require.NotContains(t, s.outcomes(), idempotency.Retried)
	})
}

func TestMarksOfACall(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		err, want error
		repeat    time.Duration
	}{
		"UnavailableAndNotExecuted": {err: idempotency.Unavailable(idempotency.ErrNotExecuted)},
		"UnavailableAndRepeatable":  {err: idempotency.Unavailable(errCarrier), repeat: time.Hour},
		"UnavailableAndUncertain":   {err: idempotency.Unavailable(errCarrier), want: idempotency.ErrUncertain},
		"PermanentAndNotExecuted":   {err: idempotency.Permanent(idempotency.ErrNotExecuted), want: idempotency.ErrPermanent},
		"PermanentAndRepeatable":    {err: idempotency.Permanent(errPaper), want: idempotency.ErrPermanent, repeat: time.Hour},
	} {
		inBubble(t, name, func(t *testing.T) {
			s := openShop(t)
			s.capture.Repeat = c.repeat
			s.failFor(5*time.Minute, c.err)

			require.ErrorIs(t, s.deliver("1", "P-1"), c.want)

			if c.want == nil {
				require.Len(t, s.store.Effects(), 1)
			} else {
				require.Len(t, s.charges, 1)
			}
		})
	}
	// The outage outlasts the delivery's final attempt to delete the record.
	inBubble(t, "LeaveNoRecordAfterALongOutage", func(t *testing.T) {
		s := openShop(t)
		s.failFor(time.Hour, idempotency.Permanent(idempotency.ErrNotExecuted))
		recoversAt := time.Now().Add(time.Minute)
		s.ledger.end = func() error {
			if time.Now().Before(recoversAt) {
				return errDown
			}
			return nil
		}

		require.Zero(t, s.payAll(t, 1, 1))
	})
	inBubble(t, "LeaveNoRecordIfTheDatabaseFails", func(t *testing.T) {
		s := openShop(t)
		s.failFor(time.Hour, idempotency.Permanent(idempotency.ErrNotExecuted))
		s.ledger.end = func() error { s.ledger.end = nil; return errDown }

		require.Zero(t, s.payAll(t, 1, 1))
	})
}
