package batch

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// unsupportedError says that the store refuses all batches. An error of the handler may wrap [errors.ErrUnsupported] as well.
type unsupportedError struct{ error }

// run claims the events and calls the handler. If some events must leave, it begins again with the others.
func (r *Runner) run(h *Handler, members []*Member, letNextBegin func()) (err error) {
	// A second copy of an event goes on alone after the batch, and is a duplicate or a conflict then.
	seen := make(map[string]bool, len(members))
	members = without(members, func(m *Member) bool {
		isCopy := seen[m.Claim.EventID]
		seen[m.Claim.EventID] = true
		return isCopy
	})
	defer r.Turns.Take(members[0].Claim.SubscriberID)()
	for len(members) > 0 && err == nil {
		members, err = r.round(h, members, letNextBegin)
	}
	return err
}

// round runs one transaction, within the time that the first event has. It returns fewer members if it has to begin again.
func (r *Runner) round(h *Handler, members []*Member, letNextBegin func()) (rest []*Member, err error) {
	if rest = without(members, isRecalled); len(rest) < len(members) {
		return rest, nil
	}
	first := members[0]
	ctx, onClaimed, cancel := first.Deadlines.AttemptContext(first.Claim.SubscriberID)
	defer cancel()
	watch := &progress.Watch{Outages: r.Outages, Subject: first}
	defer watch.StopWaiting()

	var tx transaction.Tx
	var records []*event.Record
	watch.Measure(ctx, progress.TheClaim, nil, func() { tx, records, err = r.Store.ClaimBatch(withGates(ctx, members), claimsOf(members)) })
	switch {
	case errors.Is(err, errors.ErrUnsupported):
		return nil, unsupportedError{err}
	case err != nil:
		return nil, err
	case tx == nil:
		return withoutDuplicates(members, records, watch.Took)
	}

	onClaimed()
	if rest = admit(ctx, tx, members); len(rest) < len(members) {
		return rest, nil
	}

	w := r.newWork(ctx, h, tx, members)
	// Above Read Committed, the next batch would begin with a snapshot that lacks this one, and fail on a row that both change.
	if tx.IsReadCommitted() {
		w.beforeCommit = letNextBegin
	}
	end := transaction.Run(ctx, tx, &w.events[0].ctx, w, watch)
	for i, m := range members {
		switch handler := &w.events[i].ctx; {
		case end.Err == nil:
			m.result = Result{Committed: handler, Size: len(members), Took: watch.Took}
		case end.IsHalfDone:
			m.result = Result{HalfDone: end.Err, Size: len(members), Took: watch.Took}
		case end.Doubt != nil:
			m.result.Doubt = end.Doubt.For(handler)
		}
	}
	// A function that one message registers may stand for all, so they run before any message is acked.
	for _, m := range members {
		if end.Err == nil {
			m.result.Committed.RunAfterCommit(m.Deadlines.Ctx, m.Info)
		}
	}
	return nil, end.Err
}

// admit returns the members that the handler may get. If some may not, it rolls back, because tx holds their claims. The others stay
// together, or one parked key would break each batch until a person had looked at it.
func admit(ctx context.Context, tx transaction.Tx, members []*Member) (admitted []*Member) {
	defer func() {
		if len(admitted) < len(members) {
			_ = transaction.Rollback(ctx, tx)
		}
	}()
	return without(members, func(m *Member) bool { return isRecalled(m) || m.Admit() != nil })
}

// isRecalled reports whether the broker wants the message back. Another consumer may be past the event by now.
func isRecalled(m *Member) bool { return m.Deadlines.Ctx.Err() != nil }

func without(members []*Member, leaves func(m *Member) bool) []*Member {
	return slices.DeleteFunc(slices.Clone(members), leaves)
}

// claimsOf sorts the claims, because instances that insert them in one order cannot deadlock.
func claimsOf(members []*Member) []event.Claim {
	claims := make([]event.Claim, len(members))
	for i, m := range members {
		claims[i] = m.Claim
	}
	slices.SortFunc(claims, func(a, b event.Claim) int { return cmp.Compare(a.EventID, b.EventID) })
	return claims
}

// withGates lets the claim ask which events have parked ones before them.
func withGates(ctx context.Context, members []*Member) context.Context {
	gates := make(map[string]*parked.Gate)
	for _, m := range members {
		if gate := m.Parker.NewGate(); gate != nil {
			gates[m.Claim.EventID] = gate
		}
	}
	return parked.WithGates(ctx, gates)
}

// withoutDuplicates gives the records to their members, and returns the others.
func withoutDuplicates(members []*Member, records []*event.Record, took event.Durations) (rest []*Member, err error) {
	byID := make(map[string]*event.Record, len(records))
	for _, record := range records {
		byID[record.EventID] = record
	}
	for _, m := range members {
		if record := byID[m.Claim.EventID]; record != nil {
			m.result = Result{Duplicate: record, Size: len(members), Took: took}
		} else {
			rest = append(rest, m)
		}
	}
	if len(rest) == len(members) {
		return nil, errors.New("the store's ClaimBatch returned neither a transaction nor the record of a duplicate")
	}
	return rest, nil
}

// work implements [transaction.Work]. The transaction runs the context of the first event, and work runs the others beside it.
type work struct {
	*Runner
	handler *Handler
	members []*Member
	events  []handled
	// beforeCommit lets the next batch begin while this one waits for the disk. It may be nil.
	beforeCommit func()
}

// handled is an event as the handler gets it. The message is a copy, so nothing of a failed batch reaches the event's own attempt.
type handled struct {
	msg message.Message
	ctx handlerctx.Context
	// Call.Once finds no answer in calls. It fails the batch without a call, and works when the event is alone.
	calls calls.Calls
}

func (r *Runner) newWork(ctx context.Context, h *Handler, tx transaction.Tx, members []*Member) *work {
	w, raw := &work{Runner: r, handler: h, members: members, events: make([]handled, len(members))}, tx.Raw()
	for i, m := range members {
		e := &w.events[i]
		e.msg = message.Message{UUID: m.Msg.UUID, Metadata: maps.Clone(m.Msg.Metadata), Payload: bytes.Clone(m.Msg.Payload)}
		e.ctx = handlerctx.Context{
			Context: m.Deadlines.Within(ctx), Handler: h.name, Key: m.Claim.Key, Msg: &e.msg, Tx: raw, Calls: &e.calls, Tracer: r.Tracer, Logger: r.Logger,
		}
		e.msg.SetContext(&e.ctx) //nolint:contextcheck // It has the values of its own message, and ends with ctx.
	}
	return w
}

// Admit implements [transaction.Work]. Each member has been admitted before.
func (*work) Admit() error { return nil }

// Handle implements [transaction.Work].
func (w *work) Handle(first *handlerctx.Context) (_ []*message.Message, err error) {
	// After a panic, the contexts must end before the rollback. Otherwise, a goroutine of the handler could write on the pool.
	defer func() { _ = w.end() }()
	msgs := make([]*message.Message, len(w.events))
	for i := range w.events {
		msgs[i] = &w.events[i].msg
	}
	w.Tracer.Handle(w.members[0].Info(), first.Tx, func() {
		err = probeOf(first).around(msgs, func() error { return w.handler.handle(msgs) })
	})
	return nil, cmp.Or(err, w.end())
}

// Prepare implements [transaction.Work]. A batch returns no messages.
func (w *work) Prepare([]*message.Message) ([]*message.Message, error) {
	for _, m := range w.members {
		if _, err := m.Prepare(nil); err != nil {
			return nil, err
		}
	}
	if w.beforeCommit != nil {
		w.beforeCommit()
	}
	return nil, nil
}

// end cuts all contexts off from the transaction. It returns an error if the handler has asked through any of them for a rollback.
func (w *work) end() (err error) {
	for i := range w.events {
		e := &w.events[i]
		if err = cmp.Or(err, e.ctx.End()); err == nil && wait.IsClosed(e.msg.Nacked()) {
			err = errors.New("the handler nacked a message")
		}
	}
	return err
}
