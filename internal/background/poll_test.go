package background

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A simulated clock can't go backward, so the test moves the end of the round instead.
func TestClockThatIsSetBackDelaysNoPoll(t *testing.T) {
	t.Parallel()
	poll := NewPoll(time.Second)
	poll.wasShared.Store(true)

	poll.roundEnd = poll.roundEnd.Add(24 * time.Hour)

	require.Equal(t, time.Second, poll.Delay())
}
