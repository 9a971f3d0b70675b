package produced

import (
	"context"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// passRunner runs the passes of a periodic search for leftovers. It gives each pass a time limit,
// recovers from panics, and logs only the first of several consecutive failures.
type passRunner struct {
	logger     watermill.LoggerAdapter
	fields     watermill.LogFields
	lastFailed bool

	// needsFresh keeps the next pass from using the results of earlier searches.
	needsFresh bool
}

func (p *passRunner) run(ctx context.Context, pass func(ctx context.Context) error) {
	passCtx, cancel := context.WithTimeout(ctx, limits.BackgroundTimeout)
	defer cancel()

	err := fault.Guard(func() error {
		return pass(background.WithPoll(passCtx, p.nextPoll()))
	})
	if err != nil && !p.lastFailed && ctx.Err() == nil {
		const line = "idempotency: can't check for unpublished messages left behind by other instances; " +
			"retrying every minute"
		p.logger.Error(line, err, p.fields)
	}
	p.lastFailed = err != nil
}

// nextPoll lets a pass share its searches with the other handlers. A result may be up to an interval
// old, which is safe because an event is looked up again before its messages are published.
func (p *passRunner) nextPoll() *background.Poll {
	if p.needsFresh {
		p.needsFresh = false
		return background.NewFreshPoll(limits.LeftoversInterval)
	}
	return background.NewPoll(limits.LeftoversInterval)
}
