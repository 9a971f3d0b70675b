package outbox

import (
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

func TestRowSetAgreesWithAMap(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	var set rowSet
	want := map[dialect.RowID]bool{}

	for range 10_000 {
		id := dialect.RowID{Offset: random.Int64N(3 * groupSize), Stamp: random.Int64N(3) - 1}
		require.Equal(t, want[id], set.has(id))

		if random.IntN(2) == 0 {
			set.add(id)
			want[id] = true
		} else {
			set.remove(id)
			delete(want, id)
		}
		require.Len(t, want, set.count)
	}

	for id := range want {
		set.remove(id)
	}
	require.Empty(t, set.groups, "a long-lived index must not grow")
}

// Loading a new message also returns any indexed one that has the same offset.
func TestIndexAddsAMessageOnlyOnce(t *testing.T) {
	t.Parallel()
	idx := newIndex()

	for _, stamp := range []int64{1, 1, 2} {
		idx.add(0, dialect.Message{Offset: 1, Stamp: stamp})
	}

	require.Len(t, idx.queues[0].entries, 2)
}
