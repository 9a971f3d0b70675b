package advice

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// The tests with real brokers are in integration/logs. A reader without a subscriber ID stands for a handler that Install leaves out.
func TestCompetitors(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		first, second string
		isStopped     bool
		lines         int
	}{
		"BothProtected": {first: "ship", second: "bill", lines: 1},
		"FirstLeftOut":  {second: "ship", lines: 1},
		"SecondLeftOut": {first: "ship", lines: 1},
		"BothLeftOut":   {},
		"JustStopped":   {first: "ship", second: "bill", isStopped: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var log logtest.Log
			shared := &struct{ message.Subscriber }{}
			read := func(ctx context.Context, handler string) {
				r := &reader{Handler: Handler{SubscriberID: handler}, sub: shared, source: compat.Source{Name: t.Name()}, ctxErr: ctx.Err}
				if handler != "" {
					r.Logger = log.Logger()
				}
				if competitor := r.register(ctx); competitor != nil {
					logCompetition(r, competitor)
				}
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			read(ctx, c.first)
			if c.isStopped {
				cancel()
			}

			read(t.Context(), c.second)

			require.Len(t, log.With("two handlers read one topic"), c.lines)
		})
	}
}
