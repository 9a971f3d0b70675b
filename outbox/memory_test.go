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
		"small messages":           {nil, []int{1, 30 << 10}, []int{16, 16}},
		"beside many small ones":   {slices.Repeat([]int{64 << 10}, 125), []int{64 << 10, 64 << 10}, []int{2, 1}},
		"large messages":           {nil, []int{15 << 20, 15 << 20, 15 << 20, 1}, []int{1, 1, 0, 16}},
		"large ones are read once": {nil, []int{5 << 20}, []int{3}},
		"one above the limit":      {nil, []int{40 << 20, 1 << 20}, []int{1, 0}},
		"beside a large one":       {[]int{40 << 20}, []int{1 << 20, 1}, []int{0, 16}},
		"behind one that waits":    {[]int{1 << 20}, []int{40 << 20, 1 << 20}, []int{0, 0}},
		"beside many other calls":  {make([]int, 127), []int{1, 1}, []int{16, 0}},
	} {
		k := keyedForwarder{senders: &senders{limit: defaultSenders}}
		for _, size := range test.running {
			k.senders.load.runs++
			k.senders.load.add(dialect.Entry{Size: size}, 1)
		}
		for _, size := range test.sizes {
			k.index.ready = append(k.index.ready, &keyQueue{entries: slices.Repeat([]dialect.Entry{{Size: size}}, 20)})
		}

		got := make([]int, len(test.sizes))
		planned, _ := k.planLoads()
		for _, e := range planned {
			got[slices.Index(k.index.ready, e.queue)]++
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
