package search_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables/search"
)

func TestMerge(t *testing.T) {
	t.Parallel()
	type result = search.Result[search.Claim]
	early, late := time.Unix(1, 0), time.Unix(2, 0)
	own := []search.Claim{{EventID: "O-104", ClaimedAt: early}}
	other := []search.Claim{{EventID: "O-1042", ClaimedAt: late}}

	require.Equal(t, result{Found: own, HasMore: true, Since: late},
		search.Merge("O-104", 1, result{Found: other, Since: late}, result{Found: own, Since: early}, result{IsComplete: true}))
	require.Equal(t, result{}, search.Merge("O-104", 1, result{Since: late}, result{}), "nothing is known of a silent database")
	require.True(t, search.Merge("O-104", 1, result{IsComplete: true}).IsComplete)
}
