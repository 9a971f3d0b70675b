package amqpmessage

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLabelsKeepTheirReleasedValues(t *testing.T) {
	t.Parallel()
	require.Equal(t, "The queue may get no messages of its topic", wrongBindingLabel)
	require.Equal(t, "Two handlers read one queue, so each gets only a part of its messages", sharedQueueLabel)
}
