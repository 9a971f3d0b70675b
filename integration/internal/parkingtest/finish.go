package parkingtest

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// finishAtOnce returns the IDs of the next events. The worker of the ordering key "a" asks for none.
func (y yard) finishAtOnce(events []parked.Leased) (nextIDs []string, errs []error) {
	nextIDs, errs = make([]string, len(events)), make([]error, len(events))
	var workers sync.WaitGroup
	for i, e := range events {
		workers.Go(func() {
			lease := time.Hour
			if e.Key == "a" {
				lease = 0
			}
			var next *parked.Leased
			if next, errs[i] = y.Finish(y.ctx, e, lease); next != nil {
				nextIDs[i] = fmt.Sprint(e.EventID, ">", next.EventID)
			}
		})
	}
	workers.Wait()
	return slices.DeleteFunc(nextIDs, func(id string) bool { return id == "" }), errs
}

func (y yard) finishesTogether() {
	y.park(retrying, "a1", "b1", "c1", "d1", "e1", "c2", "b2", "a2", "b3")
	events := y.take("a1", "b1", "c1", "d1", "e1")
	events[slices.IndexFunc(events, func(e parked.Leased) bool { return e.Key == "e" })].EventID = "lost in a failover"
	events = append(events, parked.Leased{Event: y.event("b3"), ID: y.find("b3").ID})

	// Two workers have each event, as after expired leases.
	next, errs := y.finishAtOnce(slices.Repeat(events, 2))

	y.NoError(errors.Join(errs...))
	y.ElementsMatch([]string{"b1>b2", "c1>c2"}, next)
	y.Zero(y.take("a2")[0].Abandoned)
	size, stats := y.find("b2").Bytes, y.stats()
	y.Equal([]int64{5, 5 * size, 1}, []int64{stats.Events, stats.Bytes, y.find("b2").Behind})
	for _, limits := range []parked.Limits{{Events: 5}, {Bytes: 6*size - 1}, {KeyBytes: 3*size - 1}} {
		y.ErrorIs(y.Park(y.ctx, y.event("b4"), behind, limits), parked.ErrFull)
	}
	y.NoError(y.Park(y.ctx, y.event("b4"), behind, parked.Limits{Events: 6, Bytes: 6 * size, KeyEvents: 3, KeyBytes: 3 * size}))
}

func (y yard) finishesBesideADamagedRow(exec func(*testing.T, string)) {
	y.park(retrying, "b1", "b2", "c1", "c2", "d1", "d2")
	exec(y.t, fmt.Sprint("update {schema}.idempotency_parked set metadata = 'damaged' where id = ", y.find("c2").ID))

	next, errs := y.finishAtOnce(y.take("b1", "c1", "d1"))

	y.Error(errors.Join(errs...))
	y.ElementsMatch([]string{"b1>b2", "d1>d2"}, next)
}
