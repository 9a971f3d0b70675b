package swarm

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency"
)

// request is the Do or Find function of the payment.
type request = func(ctx context.Context, key, payment string) (receipt string, err error)

// noteRequests adds each run of a function to the history, with the outcome that the observer
// should get.
func (in *instance) noteRequests(function string, send request) request {
	return func(ctx context.Context, key, payment string) (string, error) {
		receipt, err := send(ctx, key, payment)

		outcome := "failed"
		switch {
		case err == nil:
			outcome = "succeeded"
		case errors.Is(err, idempotency.ErrNotExecuted):
			outcome = "not_executed"
		case errors.Is(err, idempotency.ErrUncertain):
			outcome = "not_found"
		case errors.Is(err, context.DeadlineExceeded):
			outcome = "timed_out"
		}
		in.note(in.name, requested, payment, function+" "+outcome)
		return receipt, err
	}
}

func (in *instance) observeCall(_ context.Context, result idempotency.CallResult) {
	function := "do"
	if result.IsLookup {
		function = "find"
	}
	in.note(in.name, measured, result.ID.Key, fmt.Sprint(function, " ", result.Outcome))
}

// hasMeasuredEachRequest makes no exception for a crash, because the goroutines of a crashed
// instance run to their end.
func (c *course) hasMeasuredEachRequest() bool {
	describe := func(k kind) (lines []string) {
		for _, e := range c.find(k, c.payment) {
			lines = append(lines, e.actor+" "+e.detail)
		}
		slices.Sort(lines)
		return lines
	}
	return slices.Equal(describe(requested), describe(measured))
}
