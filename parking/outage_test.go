package parking_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// ownKeys returns n events with different keys.
func ownKeys(prefix string, n int) (ids []string) {
	for i := range n {
		ids = append(ids, fmt.Sprint(prefix, "-", i, "-"))
	}
	return ids
}

func TestServiceThatIsBackGetsItsEventsWhileAnotherIsDown(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t, parking.WithRetries(0), parking.WithBackoff(time.Second, time.Second))
		handle := func(msg *message.Message) error {
			switch service, _, _ := strings.Cut(msg.UUID, "-"); {
			case service == "bank":
				return idempotency.Unavailable(errors.New("the bank is down"))
			case service == "never", !s.isFixed.Load():
				return idempotency.Unavailable(errors.New("the carrier is down"))
			}
			return nil
		}
		s.start(handle).ship.send(slices.Concat(ownKeys("bank", 10), ownKeys("never", 1), ownKeys("carrier", 70))...)

		s.isFixed.Store(true)

		began := time.Now()
		s.awaitParked(slices.Repeat([]parking.State{parking.Unavailable}, 11)...)
		require.Less(t, time.Since(began), time.Minute, "at one event a poll, this takes longer")
		require.Len(t, s.log.With("level=ERROR", "unavailable service"), 1)
	})
}

// The texts of these errors differ only in numbers, so only the names keep the two services apart.
func TestNamedServicesAreProbedApart(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t, parking.WithBackoff(time.Second, time.Second))
		handle := func(msg *message.Message) error {
			service, number, _ := strings.Cut(msg.UUID, "-")
			if service == "s3" || !s.isFixed.Load() {
				// The letters would give each event a group of its own.
				letters := strings.Map(func(digit rune) rune { return digit - '0' + 'q' }, number)
				return fmt.Errorf("order %s: %w", letters, idempotency.UnavailableService(service, errBroken))
			}
			return nil
		}
		s.start(handle).ship.send(slices.Concat(ownKeys("s3", 60), ownKeys("ec2", 20))...)
		groups, err := s.table.Groups(t.Context(), 0)
		require.NoError(t, err)
		require.Len(t, groups, 2)

		s.isFixed.Store(true)

		began := time.Now()
		s.awaitParked(slices.Repeat([]parking.State{parking.Unavailable}, 60)...)
		require.Less(t, time.Since(began), 5*time.Second)
	})
}

func TestProbesHonourRetryAfter(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)

		s.start(s.failing("a1", idempotency.UnavailableService("bank", idempotency.UnavailableFor(errBroken, time.Hour)))).ship.send("a1")

		e := s.awaitParked(parking.Unavailable)[0]
		require.Equal(t, time.Hour, e.DueAt.Sub(e.ParkedAt))
	})
}

func TestBreakerKeepsNewEventsFromAServiceThatIsDown(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t, parking.WithBackoff(time.Second, time.Second))
		var carrier parking.Breaker
		var failed atomic.Int64
		began := time.Now()
		in := s.start(func(msg *message.Message) error {
			return carrier.Do(msg.Context(), func() error {
				if s.isFixed.Load() {
					return nil
				}
				failed.Add(1)
				return idempotency.Unavailable(errBroken)
			})
		})

		in.ship.send(ownKeys("order", 40)...)
		s.isFixed.Store(true)

		// Each second allows one probe and one other call.
		require.LessOrEqual(t, failed.Load(), 7+2*int64(time.Since(began)/time.Second))
		s.awaitParked()
	})
}

func TestSlowProbesLeaveTimeForOtherEvents(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		const timeout = 400 * time.Millisecond
		s := newShop(t)
		starts := make(chan time.Time, 3)

		s.start(func(*message.Message) error {
			select {
			case starts <- time.Now():
				<-time.After(timeout)
			default:
			}
			return idempotency.Unavailable(errBroken)
		}).ship.send("a1")

		await.Value(t, 3, func() int { return len(starts) })
		_, first, second := <-starts, <-starts, <-starts
		require.GreaterOrEqual(t, second.Sub(first), 2*timeout)
	})
}
