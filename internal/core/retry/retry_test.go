package retry_test

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/retry"
	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Each row has the action after a first failure, and after the same failure 16 minutes later.
func TestNext(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	down := fault.Unavailable(broken, 0)
	for name, c := range map[string]struct {
		kind         fault.Kind
		err          error
		s            retry.Situation
		first, later retry.Action
	}{
		"Handler":            {fault.Handler, broken, retry.Situation{}, retry.Again, retry.Fail},
		"HandlerWithParking": {fault.Handler, broken, retry.Situation{CanPark: true}, retry.Again, retry.Park},
		"HandlerAtShutdown":  {fault.Handler, broken, retry.Situation{IsContextDone: true, IsRecalled: true}, retry.Nack, retry.Nack},
		"Nacked":             {fault.Handler, broken, retry.Situation{IsNacked: true}, retry.Nack, retry.Nack},
		"Permanent":          {fault.Handler, fault.Permanent(broken), retry.Situation{}, retry.Fail, retry.Fail},
		"Conflict":           {fault.Database, fault.ErrConflict, retry.Situation{}, retry.Fail, retry.Fail},
		"Database":           {fault.Database, broken, retry.Situation{CanPark: true}, retry.Again, retry.Nack},
		"DatabaseInARetry":   {fault.Database, broken, retry.Situation{CanPark: true, IsParkedRetry: true}, retry.Again, retry.Park},
		"Setup":              {fault.Handler, fault.ErrSetup, retry.Situation{}, retry.Again, retry.Nack},
		"Service":            {fault.Handler, down, retry.Situation{}, retry.Again, retry.Nack},
		"ServiceWithParking": {fault.Handler, down, retry.Situation{CanPark: true}, retry.Park, retry.Park},
		"ServiceWhenNested":  {fault.Handler, down, retry.Situation{IsNested: true}, retry.PassUp, retry.PassUp},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var history retry.History
			policy, failure, now := retry.Policy{Retries: 1, MaxHold: 15 * time.Minute}, retry.Failure{Fault: c.kind, Err: c.err}, time.Now()
			require.Equal(t, c.first, policy.Next(&history, failure, c.s, now).Action)
			require.Equal(t, c.later, policy.Next(&history, failure, c.s, now.Add(16*time.Minute)).Action)
		})
	}
}

// Each row has the action after a first failure of the database in the retry of a parked event.
func TestParkedEventStaysInPlaceOnlyIfItMust(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		f         retry.Failure
		isUnsaved bool
		want      retry.Action
	}{
		"Quick":    {retry.Failure{Took: time.Millisecond}, false, retry.Again},
		"Slow":     {retry.Failure{Took: time.Second}, false, retry.Park},
		"Deadlock": {retry.Failure{Took: time.Second, IsDeadlock: true}, false, retry.Again},
		"Unsaved":  {retry.Failure{Took: time.Second}, true, retry.Again},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c.f.Fault, c.f.Err = fault.Database, errors.New("broken")
			s := retry.Situation{CanPark: true, IsParkedRetry: true, HasUnsavedResult: c.isUnsaved}

			require.Equal(t, c.want, retry.Policy{MaxHold: time.Hour}.Next(&retry.History{}, c.f, s, time.Now()).Action)
		})
	}
}
