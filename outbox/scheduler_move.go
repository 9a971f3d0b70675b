package outbox

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

const (
	// maxRejected bounds the rows that each check has to read past. With more rejections than this,
	// the problem is the outbox table's, and later messages wait too.
	maxRejected = 1000

	// maxLoggedRows limits the row IDs in a log line.
	maxLoggedRows = 20
)

// errMovable rolls back a trial move that has succeeded.
var errMovable = errors.New("the message can be moved")

// mover moves batches of due messages to the outbox. The outbox table may reject a message that the
// delayed table accepted, for example because of a constraint that the user has added, or a NUL in
// the metadata if the payload column is jsonb. Such a message stays where it is, so that it shows up
// as overdue, and the others pass it.
type mover struct {
	outbox *Outbox

	// rejected has the row IDs of the messages to pass over, and firstCause is the first one's error.
	rejected   []int64
	firstCause error

	// trials counts the calls to recheck, which takes the rejected messages in turn.
	trials int
}

// moveResult is the outcome of an attempt to move a batch of due messages.
type moveResult struct {
	// count is the number of messages that were moved, and offsets is where they are in the outbox.
	count   int
	offsets dialect.OffsetRange

	// next is the earliest message left in the table, or nil if none is due before the next check.
	next *dialect.DelayedEntry
}

// moveDue moves up to limit due messages to the outbox. If expected isn't nil, it moves nothing
// when that message has already left the table.
func (m *mover) moveDue(ctx context.Context, limit int, expected *dialect.DelayedEntry) (moveResult, error) {
	for {
		moved, ids, err := m.tryMove(ctx, limit, expected)
		if len(ids) == 0 || !sqlstate.IsRowRejected(err) {
			return moved, err
		}

		// The error doesn't say which message was rejected, so halve the batch until it's clear.
		limit = (len(ids) + 1) / 2
		expected = nil
		if len(ids) > 1 {
			continue
		}

		if len(m.rejected) >= maxRejected {
			return moveResult{}, err
		}
		if len(m.rejected) == 0 {
			m.firstCause = err
		}
		m.rejected = append(m.rejected, ids[0])
	}
}

// tryMove moves one batch in a transaction. It returns the batch's IDs even if it fails.
func (m *mover) tryMove(
	ctx context.Context, limit int, expected *dialect.DelayedEntry,
) (moved moveResult, ids []int64, err error) {
	table := m.outbox.delayed

	moved, err = queryInTx(ctx, m.outbox, func(ctx context.Context, q dialect.Querier) (moveResult, error) {
		if err := table.Lock(ctx, q); err != nil {
			return moveResult{}, err
		}

		// The extra entry shows what comes after a full batch.
		entries, err := table.List(ctx, q, len(m.rejected)+limit+1)
		entries = slices.DeleteFunc(entries, m.isRejected)
		if err != nil || len(entries) == 0 {
			return moveResult{}, err
		}

		ids = dueIDs(entries, limit)
		isOvertaken := expected != nil && entries[0].ComesAfter(*expected)
		if len(ids) == 0 || isOvertaken {
			return moveResult{next: &entries[0]}, nil
		}

		result := moveResult{count: len(ids)}
		if len(entries) > len(ids) {
			result.next = &entries[len(ids)]
		}
		result.offsets, err = table.Move(ctx, q, ids)
		return result, err
	})
	return moved, ids, err
}

func (m *mover) isRejected(e dialect.DelayedEntry) bool {
	return slices.Contains(m.rejected, e.ID)
}

// recheck tries one rejected message without committing. If it's accepted or gone, an operator has
// been at work, so all the rejected messages get another chance, in their original order.
func (m *mover) recheck(ctx context.Context) error {
	if len(m.rejected) == 0 {
		return nil
	}
	id := m.rejected[m.trials%len(m.rejected)]
	m.trials++

	ctx, cancel := withPollGrace(ctx)
	defer cancel()

	err := m.outbox.dialect.Transact(ctx, func(conn *sql.Conn) error {
		if err := m.outbox.delayed.Lock(ctx, conn); err != nil {
			return err
		}
		if _, err := m.outbox.delayed.Move(ctx, conn, []int64{id}); err != nil {
			return err
		}
		return errMovable
	})

	switch {
	case errors.Is(err, errMovable):
		m.rejected = nil
		return nil
	case sqlstate.IsRowRejected(err):
		return nil
	default:
		return err
	}
}

// rejection describes the messages that are being passed over, and returns nil if there are none.
func (m *mover) rejection() error {
	if len(m.rejected) == 0 {
		return nil
	}

	rows := dialect.DelayedRows(m.outbox.delayed, m.rejected[:min(len(m.rejected), maxLoggedRows)])
	return fmt.Errorf("the outbox table rejected %d of the delayed messages (see %s): %w",
		len(m.rejected), rows, m.firstCause)
}

// dueIDs returns the IDs of up to limit leading entries that are due and fit in one batch. The
// first is exempt from [dialect.MaxBatchBytes], or an oversized message would never be moved.
func dueIDs(entries []dialect.DelayedEntry, limit int) []int64 {
	var ids []int64
	totalBytes := 0
	for i, e := range entries {
		totalBytes += e.Size
		isTooLarge := i > 0 && totalBytes > dialect.MaxBatchBytes
		if e.TimeLeft() > 0 || i == limit || isTooLarge {
			break
		}
		ids = append(ids, e.ID)
	}
	return ids
}
