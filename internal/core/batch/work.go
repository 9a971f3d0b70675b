package batch

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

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
	eventIDs := eventIDsOf(members)
	for i, m := range members {
		e := &w.events[i]
		e.msg = message.Message{UUID: m.Msg.UUID, Metadata: maps.Clone(m.Msg.Metadata), Payload: bytes.Clone(m.Msg.Payload)}
		e.ctx = handlerctx.Context{
			Context: m.Deadlines.Within(ctx), Handler: h.name, Key: m.Claim.Key, Msg: &e.msg, Tx: raw, Calls: &e.calls, Tracer: r.Tracer, Logger: r.Logger,
			First: &w.events[0].ctx, BatchIDs: eventIDs, Events: r.Events,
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
	defer func() { _ = w.end(false) }()
	msgs := make([]*message.Message, len(w.events))
	for i := range w.events {
		msgs[i] = &w.events[i].msg
	}
	w.Tracer.BatchStarting(w.members[0].Info(), first.BatchIDs)
	w.Tracer.Handle(w.members[0].Info(), first.Tx, func() {
		err = probeOf(first).around(msgs, func() error { return w.handler.handle(msgs) })
	})
	return nil, cmp.Or(err, w.end(err == nil))
}

// Prepare implements [transaction.Work]. A batch returns no messages.
func (w *work) Prepare([]*message.Message) ([]*message.Message, error) {
	for _, m := range w.members {
		if _, err := m.Prepare(nil); err != nil {
			return nil, err
		}
	}
	for i := range w.events {
		w.events[i].ctx.LogMistakes()
	}
	if w.beforeCommit != nil {
		w.beforeCommit()
	}
	return nil, nil
}

// end cuts all contexts off from the transaction. It returns an error if the handler has asked through any of them for a rollback.
func (w *work) end(hasSucceeded bool) (err error) {
	for i := range w.events {
		e := &w.events[i]
		if err = cmp.Or(err, e.ctx.End(hasSucceeded)); err == nil && wait.IsClosed(e.msg.Nacked()) {
			err = errors.New("the handler nacked a message")
		}
	}
	return err
}
