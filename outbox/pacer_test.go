package outbox

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// Every pass follows a commit and finds that another instance is forwarding. However long that goes
// on, this instance has to notice as soon as an idle one would that the other has stopped.
func TestStandbyNeverPollsLessOftenThanAnIdleInstance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newPacer()

		var pause time.Duration
		for range 400 {
			p.Wake()
			waitingSince := time.Now()
			p.waitForPass(t.Context())
			pause = time.Since(waitingSince)

			p.beginPass()
			p.endPass(false)
		}

		require.Equal(t, pollInterval, pause)
	})
}
