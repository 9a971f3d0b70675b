package batch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// lead runs a batch to its end. After a failure, it looks for the bad event by binary search, and then tries the rest together.
//
// The parts and the single attempts run one after another, and the next batch waits for them. Side by side, they would compete for
// connections and rows, and each failure would cause further ones.
func (r *Runner) lead(h *Handler, b *batch, open []*Member) {
	defer r.end(h, b, open)
	awaitLending := b.lendSlots(open)
	// The first so many of the open members have the event that broke the last failed transaction.
	suspects := 0
	for len(open) > 0 {
		part, letNextBegin := open, b.letNextBegin
		if suspects > 0 {
			part, letNextBegin = open[:(suspects+1)/2], func() {}
		}
		began := time.Now()
		if err := r.tryPart(h, part, letNextBegin); err != nil {
			r.logFailure(h, b, part, err)
			suspects = h.countFailure(part, time.Since(began))
		} else {
			suspects -= len(part)
		}
		awaitLending()
		open = b.release(open)
	}
}

// lendSlots works in the background. If the members kept their slots, the next batch could only gather the rest, and each would have
// half of the subscriber's n.
func (b *batch) lendSlots(members []*Member) (await func()) {
	var lending sync.WaitGroup
	if b.mayLend {
		lending.Go(func() {
			for _, m := range members {
				m.slot.Lend()
			}
		})
	}
	return lending.Wait
}

// tryPart gives each member a verdict, unless it returns an error.
func (r *Runner) tryPart(h *Handler, part []*Member, letNextBegin func()) error {
	if len(part) == 1 && part[0].place.isFirst() {
		part[0].verdict = alone
		return nil
	}
	// The part has a goroutine of its own, so that a handler's runtime.Goexit does not end the batch.
	var running sync.WaitGroup
	err := errors.New("the handler left by runtime.Goexit")
	running.Go(func() { err = fault.Guard(func() error { return r.run(h, part, letNextBegin) }) })
	running.Wait()
	return err
}

// logFailure logs no error, because no event has failed yet. If they all succeed in the end, only this line shows why the handler is slow.
func (r *Runner) logFailure(h *Handler, b *batch, part []*Member, err error) {
	switch fields := (watermill.LogFields{"handler": h.name, "subscriber": part[0].Claim.SubscriberID}); {
	case errors.As(err, new(unsupportedError)):
		if !h.isUnsupported.Swap(true) {
			r.Logger.Error(logs.Mistake(logs.OneByOne, oneByOne+"the store cannot claim a batch"), err, fields)
		}
	case errors.Is(err, context.Canceled) && slices.ContainsFunc(part, isRecalled):
		// A shutdown or a rebalance says nothing about the handler.
	case !b.hasFailed && !errors.Is(err, fault.ErrHalfDone):
		b.hasFailed = true
		r.Logger.Info("idempotency: batch failed; its events run again in smaller ones", fields.Add(watermill.LogFields{"events": len(part), "err": err.Error()}))
	}
}

// countFailure ends the search for those members that have lost too much by it. It returns how many stay.
func (h *Handler) countFailure(part []*Member, took time.Duration) (suspects int) {
	for _, m := range without(part, hasVerdict) {
		m.failures += 1 + int(took/time.Second)
		if m.failures >= limits.MaxFailedParts || h.isUnsupported.Load() {
			m.verdict = alone
		} else {
			suspects++
		}
	}
	return suspects
}

// release wakes the members that have a verdict, and returns the others. It waits for those that go on alone, unless they seem to hang.
func (b *batch) release(members []*Member) (open []*Member) {
	attempted, singles := make(chan struct{}, len(members)), 0
	for _, m := range members {
		if !hasVerdict(m) {
			open = append(open, m)
			continue
		}
		if m.verdict == alone && m.place.isFirst() {
			m.afterAttempt = []func(){func() { attempted <- struct{}{} }}
			singles++
		}
		m.released.Done()
	}
	b.hasProgressed.Store(true)
	for ; singles > 0 && wait.ClosesWithin(attempted, limits.BatchPatience); singles-- {
		b.hasProgressed.Store(true)
	}
	return open
}

func hasVerdict(m *Member) bool { return m.verdict != undecided }

func without(members []*Member, leaves func(m *Member) bool) []*Member {
	return slices.DeleteFunc(slices.Clone(members), leaves)
}
