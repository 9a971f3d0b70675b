package outbox

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAnotherMessagesErrorIsForgotten(t *testing.T) {
	t.Parallel()
	hung := messageError{offset: 2, err: errPublisherHung}
	var now time.Time
	var recent recentErrors
	recent.add(messageError{offset: 1, err: errors.New("too large")}, now)

	recent.add(hung, now.Add(otherMessageMemory))
	require.True(t, recent.isEarlierFirst())

	recent.add(hung, now.Add(otherMessageMemory+time.Second))
	require.NoError(t, recent.earlier.err)
}
