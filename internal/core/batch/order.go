package batch

// This file keeps the order for AddOrderedBatchHandler. An event that has joined a batch invites the next of its ordering key, so that
// one arrives early. It may take effect behind the earlier event in one transaction. All else must wait until the earlier event is
// settled, which means that it and all before it have a committed claim or an ack.

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

var errEarly = errors.New("an earlier event with the same ordering key is not settled")

// Postpone waits until an event that has failed with err may be retried, parked or become a dead letter. If an earlier event goes back to
// the subscriber first, Postpone sends this one after it and returns true. That is not a failure, so nothing is logged or counted.
func Postpone(ctx context.Context, err error) bool {
	p := placeOf(ctx)
	// The redelivery of a half-done event would be hidden as a duplicate.
	if !errors.Is(err, errEarly) && p.await(ctx) || errors.Is(err, fault.ErrHalfDone) {
		return false
	}
	p.line.Postpone()
	p.arrival.Msg.Nack()
	return true
}

// Leave must be called when a message leaves the middleware. The next event then waits only briefly for its ack. It may hold
// what the message needs for another attempt, as in middleware that limits concurrency.
func Leave(ctx context.Context) {
	p := placeOf(ctx)
	if p == nil || wait.IsClosed(p.own.ended) {
		return
	}
	go func() {
		select {
		case <-p.arrival.Msg.Acked():
		case <-p.arrival.Msg.Nacked():
		case <-time.After(limits.BatchPatience):
		}
		p.own.end(p.arrival.IsAcked() && p.isFirst())
	}()
}

// place is the position of a delivery among those of its ordering key. A nil place is always the first.
type place struct {
	line    contract.OrderedLine
	arrival *inbound.Arrival
	// earlier is nil unless the event was invited.
	earlier, own *link
}

// link shows the next event of an ordering key what becomes of this one. It refers to no other link, so an endless line needs no memory.
type link struct {
	// commit is that of the last round that had the event.
	commit atomic.Pointer[commit]
	// rejoined calls the next event into a further batch. The last event to follow closes the channel that they pass on.
	rejoined chan chan struct{}
	// ended is closed when the event is settled, or when the next one must not wait any longer.
	ended     chan struct{}
	endOnce   sync.Once
	isSettled atomic.Bool
	// isJammed is shared by events that have invited each other. Once one of them waits, further ones would only queue behind it.
	isJammed *atomic.Bool
}

// commit lets the next batch claim its events while this one waits for the disk.
type commit struct {
	isUnderWay atomic.Bool
	// hasSucceeded is set before ended is closed.
	hasSucceeded bool
	ended        chan struct{}
}

// newPlace returns nil if the subscriber takes no invitations.
func newPlace(arrival *inbound.Arrival) *place {
	line := arrival.Line()
	if line == nil {
		return nil
	}
	p := &place{line: line, arrival: arrival, own: &link{rejoined: make(chan chan struct{}), ended: make(chan struct{})}}
	if p.earlier, _ = line.Token().(*link); p.isFirst() {
		p.own.isJammed = new(atomic.Bool)
	} else {
		p.own.isJammed = p.earlier.isJammed
	}
	return p
}

func placeOf(ctx context.Context) *place {
	// A message that a handler has made may lead to the line of that handler's message.
	if c := contextOf(ctx); c != nil && c.place != nil && handlerctx.From(ctx) == nil {
		return c.place
	}
	return nil
}

// isFirst reports whether all earlier events are settled.
func (p *place) isFirst() bool { return p == nil || p.earlier == nil || p.earlier.isSettled.Load() }

// invite asks the subscriber for the next event.
func (p *place) invite(msg *message.Message) {
	// Middleware that has replaced the message may have further events in it, which must come first.
	if p != nil && msg == p.arrival.Msg && !p.own.isJammed.Load() {
		p.line.Invite(msg, p.own)
	}
}

// enter reports whether the event overtakes no other if it is the next member of the round.
func (p *place) enter(r *round) bool {
	if p == nil {
		return true
	}
	if !p.isFirst() {
		switch c := p.earlier.commit.Load(); {
		case c == r.commit:
		case c != nil && c.isUnderWay.Load():
			if !slices.Contains(r.reliesOn, c) {
				r.reliesOn = append(r.reliesOn, c)
			}
		default:
			return false
		}
	}
	p.own.commit.Store(r.commit)
	return true
}

// await waits until the event is the first. It returns false if the event must go back to the subscriber.
func (p *place) await(ctx context.Context) bool {
	if !p.isFirst() {
		p.stepAside(ctx)
		select {
		case <-p.earlier.ended:
		case <-ctx.Done():
		}
	}
	return p.isFirst()
}

// awaitRejoin is await for a blocked event, which may also follow the earlier one into a further batch. Once it has joined, it calls
// fetchLater, so that the batch does not begin without the events that wait behind it.
func (p *place) awaitRejoin(ctx context.Context) (fetchLater func(), ok bool) {
	p.stepAside(ctx)
	allJoined := make(chan struct{})
	select {
	case allJoined, ok = <-p.earlier.rejoined:
	case <-p.earlier.ended:
	case <-ctx.Done():
	}
	return func() {
		select {
		case p.own.rejoined <- allJoined:
			<-allJoined
		default:
			close(allJoined)
		}
	}, ok || p.isFirst()
}

// stepAside leaves the subscriber's capacity to other ordering keys.
func (p *place) stepAside(ctx context.Context) {
	p.own.isJammed.Store(true)
	inbound.SlotOf(ctx).Lend()
}

// settle notes that the event and all before it have a committed claim or an ack.
func (p *place) settle() {
	if p != nil {
		p.own.end(true)
	}
}

func (l *link) end(isSettled bool) {
	l.endOnce.Do(func() {
		l.isSettled.Store(isSettled)
		close(l.ended)
	})
}

// awaitEarlier reports whether the commits that the round relies on have succeeded. It would not be enough that their events are
// settled. One of those may have been parked since the round's claim asked for parked events.
func (r *round) awaitEarlier() bool {
	for _, c := range r.reliesOn {
		if !wait.ClosesWithin(c.ended, limits.BatchPatience) || !c.hasSucceeded {
			// The next round leaves out the events behind that commit, so that the others go on.
			c.isUnderWay.Store(false)
			return false
		}
	}
	return true
}
