package parking

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// The tests with real brokers are in integration/logs. A reader without a name stands for a handler that Install leaves out.
func TestRivals(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		first, second string
		isStopped     bool
		lines         int
	}{
		"BothCovered":   {first: "ship", second: "bill", lines: 1},
		"FirstLeftOut":  {second: "ship", lines: 1},
		"SecondLeftOut": {first: "ship", lines: 1},
		"BothLeftOut":   {},
		"JustStopped":   {first: "ship", second: "bill", isStopped: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var log logtest.Log
			read := func(ctx context.Context, handler string) {
				r := reader{topic: t.Name(), name: handler}
				if handler != "" {
					r.logger = log.Logger()
				}
				r.join(ctx)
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
