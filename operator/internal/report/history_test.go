package report

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIncompleteSearchGivesNoAllClear(t *testing.T) {
	t.Parallel()
	for _, isMentioned := range []bool{false, true} {
		history := History{
			Steps:       []Step{{Progress: ProgressWaiting}},
			Gaps:        []string{"This database user can't read parked events, so they aren't shown."},
			isMentioned: isMentioned,
		}

		require.Contains(t, history.Summary(), "the search was incomplete")
	}
}
