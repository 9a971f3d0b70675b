package outbox

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// The first walk misses a message on its second page, but sees the later ones.
func TestScanAddsNothingBehindASkippedMessage(t *testing.T) {
	t.Parallel()
	const missed = pageSize + 5
	idx, table := newIndex(), listed{}.plus(pageSize+10, 1)
	table.walk(t, &idx)
	idx.skippedBefore.remove(dialect.RowID{Offset: missed})

	table.walk(t, &idx)
	require.Equal(t, missed-1, idx.indexed.count)
	require.True(t, idx.needsScanStep(), "the skipped messages mustn't wait for the next pass")

	table.walk(t, &idx)
	require.Equal(t, pageSize+10, idx.indexed.count)
	require.False(t, idx.needsScanStep())
}

func TestScansListLittleMoreThanTheyIndex(t *testing.T) {
	t.Parallel()
	const backlog = 300_000
	idx, table := newIndex(), listed{}.plus(backlog, 1)

	table.walk(t, &idx)
	require.Equal(t, pageSize, idx.indexed.count)
	require.Equal(t, maxPagesPerStep*pageSize, idx.skippedBefore.count, "forwarding mustn't wait for the whole list")

	for range 5 {
		table.walk(t, &idx)
	}
	require.Equal(t, backlog, idx.indexed.count, "each walk must double the index")
}

func TestStepAddsSeveralPagesOfSkippedMessages(t *testing.T) {
	t.Parallel()
	idx, table := newIndex(), listed{}.plus(10*pageSize, 1)
	table.walk(t, &idx)

	step, err := idx.readStep(t.Context(), table, nil, dialect.OffsetRange{})

	require.NoError(t, err)
	require.Len(t, step.newMessages, maxNewPerStep)
	require.EqualValues(t, pageSize+1, step.newMessages[0].Offset)
	require.EqualValues(t, pageSize+maxNewPerStep, step.scan.after)
}

func TestScanDoesNotEndBeforeAnIndexedMessage(t *testing.T) {
	t.Parallel()
	const backlog = 50_000
	idx, table := newIndex(), listed{}.plus(backlog, 1)
	listed{entries: table.entries[backlog-1:]}.walk(t, &idx)

	table.walk(t, &idx)

	require.True(t, idx.indexed.has(dialect.RowID{Offset: backlog}))
}

func TestScanAddsAllLargeMessagesAheadOfASkippedOne(t *testing.T) {
	t.Parallel()
	idx, table := newIndex(), listed{}.plus(20, dialect.MaxBatchBytes)
	table.walk(t, &idx)
	idx.skippedBefore.remove(dialect.RowID{Offset: 11})

	table.walk(t, &idx)

	require.Equal(t, 10, idx.indexed.count)
}

func TestScanDoesNotStartOverIfTheIndexIsFull(t *testing.T) {
	t.Parallel()
	idx := newIndex()
	idx.indexed.count = maxIndexBytes / entryBytes
	idx.scanned.count = idx.indexed.count

	listed{}.plus(1, 1).walk(t, &idx)

	require.False(t, idx.needsScanStep())
}

// listed is a table in memory.
type listed struct {
	dialect.Dialect
	entries []dialect.Entry
}

// plus returns the table with count more messages of the given size.
func (l listed) plus(count, size int) listed {
	for range count {
		l.entries = append(l.entries, dialect.Entry{Offset: int64(len(l.entries) + 1), Size: size})
	}
	return l
}

// walk advances the scan until it ends or starts over. All messages have the same ordering key.
func (l listed) walk(t *testing.T, idx *index) {
	t.Helper()
	var waiting dialect.OffsetRange
	waiting.Last.Int64 = l.entries[len(l.entries)-1].Offset

	for {
		step, err := idx.readStep(t.Context(), l, nil, waiting)
		require.NoError(t, err)
		idx.applyStep(step, func(dialect.Message) uint64 { return 1 }, nil)
		if idx.scan.after == 0 {
			return
		}
	}
}

func (l listed) List(_ context.Context, _ dialect.Querier, after, last int64, limit int) ([]dialect.Entry, error) {
	// The offsets are consecutive.
	first := l.entries[0].Offset
	inRange := l.entries[max(after+1-first, 0) : last+1-first]
	return inRange[:min(limit, len(inRange))], nil
}

func (listed) Load(_ context.Context, _ dialect.Querier, offsets []int64) ([]dialect.Message, error) {
	messages := make([]dialect.Message, len(offsets))
	for i, offset := range offsets {
		messages[i].Offset = offset
	}
	return messages, nil
}
