package produced

import (
	"context"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// passRunner runs the passes of a periodic search for leftovers. It gives each pass a time limit,
// recovers from panics, and logs only the first of several consecutive failures.
type passRunner struct {
	logger     watermill.LoggerAdapter
	fields     watermill.LogFields
	lastFailed bool
}

func (p *passRunner) run(ctx context.Context, pass func(ctx context.Context) error) {
	passCtx, cancel := context.WithTimeout(ctx, limits.BackgroundTimeout)
	defer cancel()

	err := fault.Guard(func() error {
		return pass(passCtx)
	})
	if err != nil && !p.lastFailed && ctx.Err() == nil {
		const line = "idempotency: search for returned messages that are left behind failed; trying again each minute"
		p.logger.Error(line, err, p.fields)
	}
	p.lastFailed = err != nil
}
