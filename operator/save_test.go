package operator_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The command has no store here, so it can't have deleted anything by the time it refuses.
func TestSaveRefusesStandardOutputAndFlags(t *testing.T) {
	t.Parallel()
	for _, flags := range []string{
		"--topic labels --save - --yes",
		"--topic labels --yes --save=-",
		"--topic labels --save --yes",
		"--topic labels --yes --save --json",
		"--topic labels --yes --save --",
		"--save --topic labels --yes",
	} {
		out, err := help(t, strings.Fields("discard-outbox idempotency_outbox "+flags)...)

		require.ErrorContains(t, err, "--save needs a ", flags)
		require.Empty(t, out, flags)
	}
}
