// Package batch lets the events of one handler try a transaction together. That try does not count as an attempt. An event that it
// does not settle goes on alone, so nothing here retries, parks or refuses an event.
package batch

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// oneByOne begins each log line that says why a handler gets no batches.
const oneByOne = "idempotency: the batch handler gets its events one by one; "

// Handler is a function of AddBatchHandler, with the events that wait for it.
type Handler struct {
	name   string
	handle func(msgs []*message.Message) error

	queue queue
	// isUnsupported reports whether the store has refused to claim batches.
	isUnsupported atomic.Bool
	logWiring     sync.Once
}

// NewHandler returns a handler that has no events yet.
func NewHandler(name string, handle func(msgs []*message.Message) error) *Handler {
	return &Handler{name: name, handle: handle}
}

// Middleware gives each message a seat, by which its delivery finds the handler. It must run outside of the transaction, as it does
// if the handler was added before Install took effect.
func (h *Handler) Middleware(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		growStack(0)
		switch outer := handlerctx.From(msg.Context()); {
		// An outer Retry has called again.
		case SeatOf(msg.Context(), h.name) != nil:
		case outer.IsRunning() && outer.Handler == h.name, inbound.ArrivalOf(msg).Subscription == nil:
			h.logWiring.Do(func() {
				slog.ErrorContext(msg.Context(), oneByOne+"add it before router.Run, and make it idempotent with Install only", "handler", h.name)
			})
		default:
			msg.SetContext(&Seat{Context: msg.Context(), handler: h})
		}
		return next(msg)
	}
}

// growStack makes the runtime enlarge the stack of a message's new goroutine while it has few frames. A delivery needs the room
// anyway, and moving its many frames later would cost a batch handler 7 % of its rate.
//
//go:noinline
func growStack(i int) byte {
	var frame [4 << 10]byte
	return frame[i]
}

// Seat is the context of a message that may join one batch. If it joined again after a failure, a bad event would break many.
type Seat struct {
	context.Context //nolint:containedctx // It is a context itself.
	handler         *Handler
	isUsed          atomic.Bool
}

type seatKey struct{}

// Value implements context.Context.
func (s *Seat) Value(key any) any {
	if key == (seatKey{}) {
		return s
	}
	return s.Context.Value(key)
}

// SeatOf returns nil unless the handler with that name takes batches. In-memory brokers pass contexts on to other handlers.
func SeatOf(ctx context.Context, handler string) *Seat {
	if s, ok := ctx.Value(seatKey{}).(*Seat); ok && s.handler.name == handler {
		return s
	}
	return nil
}

// Runner has what the batches of one middleware share. Its fields never change.
type Runner struct {
	Store   Store
	Turns   *wait.Turns
	Logger  watermill.LoggerAdapter
	Outages *progress.Outages
	Tracer  Tracer
}

// Store is what a batch needs of a store. The root package documents it as BatchStore.
type Store interface {
	ClaimBatch(ctx context.Context, claims []event.Claim) (transaction.Tx, []*event.Record, error)
}

// Tracer watches the handler for likely mistakes.
type Tracer interface {
	handlerctx.Tracer
	// Handle must call run, which runs the handler in tx.
	Handle(info event.Info, tx any, run func())
}

// Member is the delivery of an event, as a batch sees it. The delivery waits in [Runner.Try] while the batch uses its parts.
type Member struct {
	Delivery
	Msg       *message.Message
	Claim     event.Claim
	Deadlines *inbound.Deadlines
	Parker    *parked.Parker

	slot   inbound.Slot
	result Result
}

// Delivery has the methods that a delivery also offers to a transaction of its own.
type Delivery interface {
	progress.Subject
	// Admit returns an error if the handler must not get the event, although its claim was free.
	Admit() error
}

// Result is what a batch has found out about one event. Unless Committed, Duplicate or HalfDone is set, the event goes on alone.
type Result struct {
	// Committed is the context in which the handler has processed the event.
	Committed *handlerctx.Context
	Duplicate *event.Record
	// HalfDone is the error of a handler that has committed by itself and then failed. Another attempt would repeat its writes.
	HalfDone error
	// Doubt is nil unless COMMIT got no answer.
	Doubt *transaction.Doubt

	Size int
	Took event.Durations
}

// Try returns when the event's batch has ended. The caller must call leave after its attempt, because an event that has met no other
// runs alone, and the next batch gathers in the meantime.
func (r *Runner) Try(seat *Seat, m Member) (_ Result, leave func()) {
	h, nothing := seat.handler, func() {}
	m.result = Result{Size: 1}
	// A parked event is likely to fail again, and a nested handler must not wait for a batch that waits for its caller.
	if seat.isUsed.Swap(true) || h.isUnsupported.Load() || m.Parker.IsRetry() || handlerctx.From(m.Deadlines.Ctx).IsRunning() {
		return m.result, nothing
	}
	m.slot = inbound.SlotOf(seat)
	b, isFirst := h.queue.join(&m)
	if isFirst {
		probeOf(seat).await(&h.queue, b)
		members := h.queue.begin(b)
		if len(members) == 1 {
			return m.result, func() {
				if h.queue.endAlone(b) {
					r.logAlone(&m)
				}
			}
		}
		r.lead(h, b, members)
	}
	<-b.done
	if m.result.Committed != nil || m.result.HalfDone != nil {
		return m.result, nothing
	}
	// The batch may have admitted the event, but parking must judge it by its own attempt.
	m.Parker.NewAttempt()
	if m.slot != nil && m.result.Duplicate == nil {
		m.slot(true)
	}
	return m.result, nothing
}

// lead runs a batch to its end.
func (r *Runner) lead(h *Handler, b *batch, members []*Member) {
	defer h.queue.end(b)
	// The batch has a goroutine of its own, so that a handler's runtime.Goexit ends no delivery.
	var running sync.WaitGroup
	err := errors.New("the handler left by runtime.Goexit")
	running.Go(func() { err = fault.Guard(func() error { return r.run(h, members, b.admitNext) }) })
	// If the members kept their slots, the next batch could only gather the rest, and each would have half of the subscriber's n.
	for _, m := range members {
		if m.slot != nil && b.mayLend {
			m.slot(false)
		}
	}
	running.Wait()
	r.logFailure(h, members[0], len(members), err)
}

func (r *Runner) logAlone(m *Member) {
	advice := "they have the same ordering key or none, or the subscriber's n is 1; see docs/guides/batches.md"
	if m.slot == nil {
		advice = "its subscriber delivers one at a time, so use kafkamessage.Parallel or amqpmessage.ParallelByKey"
	}
	r.Logger.Info(oneByOne+advice, watermill.LogFields{"handler": m.Info().Handler})
}

// logFailure logs no error, because no event has failed yet. If they all succeed alone, only this line shows why the handler is slow.
func (r *Runner) logFailure(h *Handler, first *Member, events int, err error) {
	switch fields := (watermill.LogFields{"handler": h.name, "subscriber": first.Claim.SubscriberID}); {
	case errors.As(err, new(unsupportedError)):
		if !h.isUnsupported.Swap(true) {
			r.Logger.Error(oneByOne+"the store cannot claim a batch", err, fields)
		}
	case err != nil && !errors.Is(err, fault.ErrHalfDone):
		r.Logger.Info("idempotency: batch failed; its events go on alone", fields.Add(watermill.LogFields{"events": events, "err": err.Error()}))
	}
}
