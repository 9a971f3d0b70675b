package kafkamessage

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestLabelsKeepTheirReleasedValues(t *testing.T) {
	t.Parallel()
	require.Equal(t, "kafkamessage: two handlers read this topic in one consumer group, so each gets only a part of the events", sharedGroupLabel)
}
