package outbox

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

func TestRunsCountBytes(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ running, sizes, want []int }{
		"small messages":          {nil, []int{1, 30 << 10}, []int{16, 2}},
		"large messages":          {nil, []int{15 << 20, 15 << 20, 15 << 20, 1}, []int{1, 1, 16}},
		"one above the limit":     {nil, []int{40 << 20, 1 << 20}, []int{1}},
		"beside a large one":      {[]int{40 << 20}, []int{1 << 20, 1}, []int{16}},
		"behind one that waits":   {[]int{1 << 20}, []int{40 << 20, 1 << 20}, nil},
		"beside many other calls": {make([]int, 127), []int{1, 1}, []int{16}},
	} {
		var k keyedForwarder
		for _, size := range test.running {
			k.runs = append(k.runs, &run{largeBytes: size})
		}
		for _, size := range test.sizes {
			k.index.ready = append(k.index.ready, &keyQueue{entries: slices.Repeat([]dialect.Entry{{Size: size}}, 20)})
		}

		var got []int
		for _, r := range k.planRuns() {
			got = append(got, len(r.entries))
		}

		require.Equal(t, test.want, got, name)
	}
}

func TestIndexCountsBytes(t *testing.T) {
	t.Parallel()
	x := index{scan: tableScan{last: 3}}
	table := listed{entries: []dialect.Entry{{Offset: 1, Size: 3 << 20}, {Offset: 2, Size: 3 << 20}, {Offset: 3, Size: 3 << 20}}}

	s, err := x.readStep(t.Context(), table, nil, dialect.OffsetRange{})
	require.NoError(t, err)
	require.Len(t, s.newMessages, 2)
	require.EqualValues(t, 2, s.scan.after)

	x.indexed.count = 3_000_000
	s, err = x.readStep(t.Context(), table, nil, dialect.OffsetRange{})
	require.NoError(t, err)
	require.Empty(t, s.newMessages)
}
