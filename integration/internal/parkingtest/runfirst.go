package parkingtest

import (
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/parking"
)

func (y yard) runFirst(id, head string) error {
	return y.RunFirst(y.ctx, y.find(id).ID, y.find(head).ID)
}

// drain finishes the events of one ordering key, which must come due one at a time and in this order.
func (y yard) drain(ids ...string) {
	y.t.Helper()
	for i, id := range ids {
		y.EqualValues(len(ids)-i-1, y.find(id).Behind, id)
		_, err := y.Finish(y.ctx, y.take(id)[0], 0)
		y.NoError(err)
	}
	y.Empty(y.list(parking.Query{}))
	y.Zero(y.stats().Bytes)
}

func (y yard) idsOf(q parking.Query) (ids []string) {
	for _, e := range y.list(q) {
		ids = append(ids, e.EventID)
	}
	return ids
}

func (y yard) runsFirst() {
	y.park(stuck, "a1", "a2", "a3", "a4")

	y.NoError(y.runFirst("a3", "a1"))
	y.park(behind, "a5")

	moved := y.find("a3").ID
	y.Equal([]string{"a3", "a1", "a2", "a4", "a5"}, y.idsOf(parking.Query{SameKeyAs: moved}))
	y.Equal([]string{"a1", "a2"}, y.idsOf(parking.Query{SameKeyAs: moved, After: moved, Limit: 2}))
	y.Equal([]string{"a4", "a5"}, y.idsOf(parking.Query{SameKeyAs: moved, After: y.find("a2").ID}))
	y.True(y.isClosed("a", "a6"))
	y.ErrorIs(y.runFirst("a3", "a1"), parked.ErrChanged, "a repeat")
	y.ErrorIs(y.runFirst("a4", "a1"), parked.ErrChanged, "a1 is no longer the head")
	y.ErrorIs(y.runFirst("a3", "a3"), parked.ErrChanged)
	y.drain("a3", "a1", "a2", "a4", "a5")
}

func (y yard) pagesPastADiscardedEvent() {
	y.park(stuck, "a1", "a2", "a3")
	gone := y.find("a2").ID
	_, err := y.operator.Discard(y.ctx, gone)
	y.NoError(err)

	y.Equal([]string{"a3"}, y.idsOf(parking.Query{SameKeyAs: y.find("a1").ID, After: gone}))
}

func (y yard) declinesToRunFirst() {
	y.park(retrying, "a1", "a2")
	y.park(stuck, "b1", "b2")
	y.park(parked.Failure{State: parked.Stuck, Error: fault.ErrHalfDone.Error(), DespiteClaim: true}, "c1")
	y.park(behind, "c2")
	running := y.take("a1")[0]
	before := y.list(parking.Query{})

	y.ErrorContains(y.runFirst("a2", "a1"), "is being retried right now")
	y.ErrorContains(y.runFirst("c2", "c1"), "only part of its work")
	y.ErrorIs(y.runFirst("a2", "b1"), parked.ErrChanged, "another ordering key")
	y.ErrorIs(y.RunFirst(y.ctx, -1, y.find("b1").ID), parked.ErrChanged)
	y.Equal(before, y.list(parking.Query{}))

	_, err := y.Finish(y.ctx, running, 0)
	y.NoError(err)
	y.ErrorIs(y.RunFirst(y.ctx, y.find("a2").ID, running.ID), parked.ErrChanged)
}

func (y yard) stopsOvertakenRetry() {
	noted := y.event("a1")
	noted.Context = []byte(`{"kafka":{"partition":3,"offset":17}}`)
	y.NoError(y.Park(y.ctx, noted, retrying, parked.Limits{}))
	y.park(behind, "a2")
	expire := func() *parked.Leased {
		expired, err := y.Lease(y.ctx, y.name, 1, -time.Hour)
		y.NoError(err)
		return &expired[0]
	}

	// The second move takes back the first, and overtakes an event that has no notes.
	for _, ids := range [][2]string{{"a2", "a1"}, {"a1", "a2"}, {"a2", "a1"}} {
		late := expire()
		y.NoError(y.runFirst(ids[0], ids[1]))

		y.True(y.isOutdated(late))
		y.NoError(y.SetLease(y.ctx, *late, time.Hour))
		y.NoError(y.Reschedule(y.ctx, *late, stuck))
		_, err := y.Finish(y.ctx, *late, time.Hour)
		y.NoError(err)
		y.Equal(parking.Behind, y.find(ids[1]).State)
		y.False(y.find(ids[1]).IsRunning)
	}

	content, err := y.Content(y.ctx, y.find("a1").ID, 1000)
	y.NoError(err)
	y.Contains(content.Position, "offset 17")
	y.drain("a2", "a1")
}

// The head's handler is still running, although its lease has ended.
func (y yard) runsFirstAfterTheHandler() {
	y.lapse("a1")
	y.park(behind, "a2")
	id, head := y.find("a2").ID, y.find("a1").ID
	tx, _, _ := y.claim("a", "a1")
	ending := make(chan struct{})
	rolledBack := y.beside(100*time.Millisecond, func() error {
		close(ending)
		return tx.Rollback(y.ctx)
	})

	y.NoError(y.RunFirst(y.ctx, id, head))

	select {
	case <-ending:
	default:
		y.Fail("the event was moved while the head was running")
	}
	y.NoError(await.Receive(y.t, rolledBack))
	y.drain("a2", "a1")
}

func (y yard) runsFirstOnlyOnce() {
	y.park(stuck, "a1", "a2", "a3")
	id, head := y.find("a3").ID, y.find("a1").ID
	move := func() error { return y.RunFirst(y.ctx, id, head) }

	results := []<-chan error{y.beside(0, move), y.beside(0, move), y.beside(0, move)}
	y.park(behind, "a4")

	moves := 0
	for _, result := range results {
		if err := await.Receive(y.t, result); !errors.Is(err, parked.ErrChanged) {
			y.NoError(err)
			moves++
		}
	}
	y.Equal(1, moves)
	y.drain("a3", "a1", "a2", "a4")
}
