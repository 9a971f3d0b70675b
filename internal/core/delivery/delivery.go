// Package delivery has the order of the steps for one message: identify, claim, handle, commit, and perhaps try again. The packages
// that it imports do the steps and make the decisions, and cannot import it.
package delivery

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/batch"
	"github.com/watermill-idempotency/idempotency/internal/core/calls"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/produced"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/retry"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Runner has what the deliveries of one middleware share. Its fields never change.
type Runner struct {
	Store  transaction.Store
	Events *event.Reader
	Policy retry.Policy
	// Retention is nil if claims are never deleted.
	Retention *time.Duration
	// Batches is nil if all events run alone.
	Batches *batch.Runner

	Calls        *calls.Client
	Produced     *produced.Tracker
	Turns        *wait.Turns
	Redeliveries *inbound.Redeliveries

	Logger    watermill.LoggerAdapter
	Outages   *progress.Outages
	Tracer    Tracer
	Listeners []event.Listener
	// Wrap puts the middleware's own errors into the root package's Error.
	Wrap func(key event.Key, err error) error
}

// Tracer listens to the steps of a delivery that its results do not show. No method returns anything, so a tracer cannot change what
// happens to a message.
type Tracer interface {
	handlerctx.Tracer
	inbound.SlowHandlers

	// InstalledTwice is called if a message passes the middleware a second time.
	InstalledTwice(outer *handlerctx.Context)
	// Identified is called when the event ID is known. plainID is that ID without a shard key.
	Identified(info event.Info, msg *message.Message, plainID string)
	// Handle must call run, which runs the handler in tx.
	Handle(info event.Info, tx any, run func())
	// Ended is called after the transaction of an attempt has ended.
	Ended(info event.Info, writes event.Writes, isCommitted bool)
	// EarlyAck is called if the message is acked before its commit.
	EarlyAck(info event.Info)
}

// delivery is one message on its way through the middleware. A new feature gets a package with its own state, and no field here.
type delivery struct {
	*Runner
	msg     *message.Message
	next    message.HandlerFunc
	from    inbound.Subscription
	arrival *inbound.Arrival
	handler string
	// caller is the handler that has called this one and gets its error, or nil.
	caller *handlerctx.Context

	claim event.Claim
	// plainID is the event ID without a shard key.
	plainID string
	// result describes the current attempt.
	result event.Result
	// unknownCommit is the last attempt if its COMMIT got no answer.
	unknownCommit *transaction.UnknownCommit

	// The packages of these types own their state.
	inbound.Deadlines
	history retry.History
	parker  parked.Parker
	calls   calls.Calls
	watch   progress.Watch
}

// Deliver runs next for the event in msg, unless the event was processed before. It returns what outer middleware gets.
func (r *Runner) Deliver(msg *message.Message, arrival *inbound.Arrival, from inbound.Subscription, next message.HandlerFunc) ([]*message.Message, error) {
	r.Produced.Expect(arrival, 1)
	defer r.Produced.Expect(arrival, -1)
	d := &delivery{Runner: r, msg: msg, next: next, from: from, arrival: arrival, handler: message.HandlerNameFromCtx(msg.Context())}
	outer := handlerctx.From(msg.Context())
	if compat.IsRelay(d.handler) {
		return next(msg)
	}
	// A second claim of the event would wait for the first. If the handler calls another with a message of its own, that needs one.
	if outer.IsRunning() && outer.Handler == d.handler && (outer.Msg == msg || outer.Key.EventID == d.eventID()) {
		r.Tracer.InstalledTwice(outer)
		return next(msg)
	}
	if err := arrival.FinalError(d.eventID); err != nil {
		arrival.PrepareDeadLetter(msg, outer != nil)
		return nil, err
	}

	// An in-memory broker may pass on a handler's context too, but then a dead-letter queue would get the error.
	if outer != nil && outer.Handler == d.handler && inbound.IsSameArrival(outer, msg.Context()) {
		d.caller = outer
	}
	var cancel context.CancelFunc
	d.Deadlines, cancel = arrival.Deadlines(msg.Context(), d.caller, r.Policy.MaxHold, r.Tracer)
	defer cancel()
	defer batch.Leave(d.Ctx)
	d.watch.Outages, d.watch.Subject = r.Outages, d
	// A nested handler sees the ticket of its caller.
	if outer == nil || !parked.HaveSameHooks(outer, d.Ctx) {
		d.parker = parked.NewParker(d.Ctx, arrival.Msg)
	}
	// Parking must see a tombstone too, or it reports that the message has bypassed the middleware.
	if r.Events.IsTombstone(msg) {
		d.parker.End(true)
		return nil, nil
	}
	d.watch.ReceivedAt, d.watch.IsParkedRetry = arrival.At, d.parker.IsRetry()
	d.calls = calls.Calls{
		Client:        r.Calls,
		Waiter:        &d.watch,
		CanPark:       d.parker.CanPark(),
		IsParkedRetry: d.parker.IsRetry(),
		Closing:       arrival.Closing,
	}
	defer func() {
		if err := d.calls.Close(d.Ctx); err != nil {
			r.Logger.Error("idempotency: cannot save the result of a call; settle it if it is listed as uncertain", err, d.Info().Fields())
		}
		d.parker.End(d.result.Outcome == event.Processed || d.result.Outcome == event.Duplicate)
		// Recovery starts afterwards, because this may be the redelivery of the event whose messages are left.
		if d.claim.SubscriberID != "" {
			from.Delivered(d.Ctx, d.claim.SubscriberID)
		}
	}()
	return d.process()
}

// process runs attempts until one succeeds or none may follow.
func (d *delivery) process() ([]*message.Message, error) {
	hasReturned := false
	defer d.watch.StopWaiting()
	defer func() {
		if r := recover(); r != nil {
			panic(r) //nolint:forbidigo // Outer middleware or the router handles a store's panic.
		}
		// After runtime.Goexit, the router would neither ack nor nack.
		if !hasReturned {
			d.nack(errors.New("the handler left by runtime.Goexit"))
		}
	}()
	for {
		var messages []*message.Message
		var kind fault.Kind
		var err error
		d.arrival.Pause.Run(func() {
			messages, kind, err = d.attempt()
			// A call that the handler asked for is made between attempts, so that it holds no transaction open.
			if d.calls.HasPending() {
				d.watch.Measure(d.Ctx, progress.ACall, nil, func() { kind, err = d.calls.MakePending(d.Ctx) })
			}
		})
		if d.calls.MustAskAgain() {
			d.result.Attempt--
			continue
		}
		if err != nil {
			var mayRetry bool
			if mayRetry, err = d.afterFailure(kind, err); mayRetry {
				continue
			}
		}
		hasReturned = true
		return messages, err
	}
}

// attempt claims the event and runs the handler. It returns who is at fault if that fails.
func (d *delivery) attempt() (messages []*message.Message, kind fault.Kind, err error) {
	d.result, d.watch.Took = event.Result{Info: event.Info{Attempt: d.result.Attempt + 1}}, event.Durations{}
	// The handler must not run before the answer of its call is saved.
	if d.calls.HasPending() {
		return nil, kind, nil
	}

	d.parker.NewAttempt()
	if err := d.identify(); err != nil {
		return nil, fault.Handler, err
	}
	// No attempt begins during a pause, unless its caller has a transaction open, or the state of a call is still unsaved.
	if d.arrival.Pause.IsOn() && d.caller == nil && !d.calls.HasUnsavedResult() {
		if d.watch.StopWaiting(); d.result.Attempt > 1 && d.Ctx.Err() == nil {
			d.report(event.Returned, pause.ErrPaused)
		}
		if !d.arrival.Pause.AwaitResume(d.Ctx) {
			return nil, fault.Database, pause.ErrPaused
		}
		// The pause must not use up the event's time for retries.
		d.history = retry.History{}
	}
	d.watch.Resume()
	done, err := d.parker.AwaitPermit(d.Ctx, d.claim)
	defer done()
	if err != nil {
		return nil, fault.Database, err
	}
	if h := batch.HandlerOf(d.msg.Context()); h != nil && d.Batches != nil {
		member := &batch.Member{Delivery: d, Msg: d.msg, Claim: d.claim, Arrival: d.arrival, Deadlines: &d.Deadlines, Parker: &d.parker}
		got := d.Batches.Try(h, member)
		defer func() { member.Attempted(d.result.Outcome) }()
		d.result.BatchSize, d.watch.Took, d.unknownCommit = got.Size, got.Took, cmp.Or(got.UnknownCommit, d.unknownCommit)
		switch {
		case got.Committed != nil:
			return d.succeed(got.Committed, nil), fault.Handler, nil
		case got.Duplicate != nil:
			messages, err = d.duplicate(got.Duplicate)
			return messages, fault.Database, err
		case got.Err != nil:
			return nil, fault.Handler, got.Err
		}
	}
	// A nested handler must not wait for the turn that its caller holds.
	if handlerctx.From(d.Ctx) == nil {
		defer d.Turns.Take(d.claim.SubscriberID)()
	}

	// The store begins a transaction and claims the event in it.
	ctx, onClaimed, cancel := d.AttemptContext(d.claim.SubscriberID)
	defer cancel()
	var tx transaction.Tx
	var record *event.Record
	d.history.Claiming(time.Now())
	d.watch.Measure(ctx, progress.TheClaim, nil, func() { tx, record, err = d.Store.Claim(d.parker.WithGate(ctx), d.claim) })
	if err != nil {
		return nil, fault.Database, err
	}
	if record != nil {
		messages, err = d.duplicate(record)
		return messages, fault.Database, err
	}

	// The claim was free, so no earlier attempt has committed.
	d.unknownCommit = nil
	if err := d.history.Claimed(time.Now()); err != nil {
		_ = transaction.Rollback(d.Ctx, tx)
		return nil, fault.Handler, err
	}
	return d.transact(onClaimed(), tx)
}

func (d *delivery) eventID() string {
	id, _, _ := d.Events.ID(d.msg)
	return id
}

// identify finds the key and the fingerprint.
func (d *delivery) identify() (err error) {
	d.claim.Topic = message.SubscribeTopicFromCtx(d.Ctx)
	if d.claim.SubscriberID, err = d.from.SubscriberID(d.handler); err != nil {
		return err
	}
	known := d.parker.Identity()
	if known != nil {
		d.claim.EventID, d.plainID, d.claim.Fingerprint = known.EventID, known.EventID, known.Fingerprint
	} else if d.claim.EventID, d.plainID, err = d.Events.ID(d.msg); err != nil {
		return err
	}
	d.Tracer.Identified(d.Info(), d.msg, d.plainID)
	if known == nil {
		d.claim.Fingerprint, err = d.Events.Fingerprint(d.msg)
	}
	return err
}

// duplicate skips the handler. The messages that it returned the first time are published, unless they are out already.
func (d *delivery) duplicate(record *event.Record) ([]*message.Message, error) {
	d.result.ClaimedAt = record.ClaimedAt
	if err := d.Events.CheckConflict(d.msg, d.claim.Fingerprint, record); err != nil {
		return nil, err
	}
	messages, err := d.Produced.Unpublished(d.Ctx, d.source(), record)
	if err != nil {
		return nil, err
	}
	if d.unknownCommit.Wrote(record) {
		return d.succeed(d.unknownCommit.Handler, messages), nil
	}
	return d.succeed(nil, messages), nil
}

// transact runs the handler in the transaction that holds the claim.
//
//nolint:contextcheck // Only the handler gets ctx. Rollback, commit and background work must outlast its timeout.
func (d *delivery) transact(ctx context.Context, tx transaction.Tx) ([]*message.Message, fault.Kind, error) {
	var isWitnessAlive func() bool
	if d.history.NeedsWitness() {
		var stop func()
		isWitnessAlive, stop = transaction.Witness(d.Ctx, tx, d.Timeout())
		defer stop()
	}
	d.calls.BeginRun()
	s := &handlerctx.Context{
		Context: ctx, Handler: d.handler, Key: d.claim.Key, Msg: d.msg, Tx: tx.Raw(),
		Calls: &d.calls, Events: d.Events, Tracer: d.Tracer, Logger: d.Logger,
	}
	end := transaction.Run(d.Ctx, tx, s, d, &d.watch)
	end.LogIfCutShort(s)
	d.Tracer.Ended(d.Info(), end.Writes, end.Err == nil)
	if d.unknownCommit = end.UnknownCommit; end.IsHalfDone {
		d.calls.Abandon()
	}
	switch {
	case end.Err == nil:
		return d.succeed(s, end.Produced), fault.Handler, nil
	case errors.Is(end.Err, parked.ErrBehind):
		return nil, fault.Message, end.Err
	}

	// After a COMMIT without an answer, only the next claim shows whether the attempt has failed.
	kind, session := fault.Database, retry.Session{IsInDoubt: d.unknownCommit != nil, IsWitnessed: isWitnessAlive != nil}
	if d.unknownCommit == nil {
		kind = tx.Fault(end.Err)
	}
	if conn := tx.Session(); conn != nil {
		d.result.IsDeadlock, session.IsLost = conn.HasDeadlocked(), conn.IsLost()
	}
	session.IsWitnessLost = session.IsLost && session.IsWitnessed && (!wait.Backoff(d.Ctx, limits.WitnessGrace, 1) || !isWitnessAlive())
	kind, err := d.history.Judge(kind, end.Err, session, time.Now())
	return nil, kind, err
}

// Admit implements [transaction.Work].
func (d *delivery) Admit() error {
	// The next owner of a lost message may be past it. If the message is lost after this check, that owner waits for the claim.
	if d.arrival.IsLost() && handlerctx.From(d.Ctx) == nil {
		return inbound.ErrLost
	}
	// The horizon must not refuse the event for a payload that has been replaced.
	if d.parker.IsOutdated() {
		return fault.ErrCorrected
	}
	if err := d.Events.CheckAge(d.msg, d.plainID, d.parker.Waited()); err != nil {
		return err
	}
	return d.parker.Admit(d.Retention)
}

// Handle implements [transaction.Work].
func (d *delivery) Handle(s *handlerctx.Context) (messages []*message.Message, err error) {
	d.Tracer.Handle(d.Info(), s.Tx, func() { messages, err = d.next(d.msg) })
	return messages, err
}

// Prepare implements [transaction.Work].
func (d *delivery) Prepare(messages []*message.Message) ([]*message.Message, error) {
	// A nested handler that gives up nacks the broker's message, of which the handler may have a copy.
	if d.arrival.IsNacked() {
		return nil, errors.New("the message has gone back to the broker")
	}
	stored, err := d.Produced.Prepare(d.Ctx, d.source(), messages)
	if err == nil && d.arrival.IsAcked() {
		d.Tracer.EarlyAck(d.Info())
	}
	return stored, err
}

// Info implements [progress.Subject].
func (d *delivery) Info() event.Info {
	return event.Info{Key: d.claim.Key, Handler: d.handler, Topic: d.claim.Topic, Attempt: d.result.Attempt}
}

// Stalled implements [progress.Subject].
func (d *delivery) Stalled(err error) { d.report(event.Retried, err) }

func (d *delivery) source() produced.Source {
	return produced.Source{Info: d.Info(), Arrival: d.arrival, Watch: &d.watch, NotPublished: d.parker.NotPublished()}
}
