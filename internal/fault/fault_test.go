package fault_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

type changingError struct {
	text string
}

func (e *changingError) Error() string {
	return e.text
}

func TestShortenSurvivesAMessageThatShrinks(t *testing.T) {
	t.Parallel()
	cause := &changingError{text: strings.Repeat("x", 5000)}
	short := fault.Shorten(cause)

	cause.text = ""

	require.Contains(t, short.Error(), "xxx")
	require.ErrorIs(t, short, cause)
}
