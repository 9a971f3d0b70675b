package outbox

import (
	"context"
	"errors"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

var errDifferentTxs = errors.New("the messages passed to Publish belong to different transactions; " +
	"call SetContext on each message with the same context")

// Publish stores messages in the transaction carried by their context, as [Publisher.Publish] does.
// If the context has no transaction, it returns an error wrapping [idempotency.ErrNoTx].
func (o *Outbox) Publish(topic string, messages ...*message.Message) error {
	if len(messages) == 0 {
		return nil
	}
	return o.storeAndReport(messages[0].Context(), userOrHandlerTx, topic, messages)
}

// Close does nothing, because a router can close its publishers while handlers are still running.
func (o *Outbox) Close() error {
	return nil
}

// storeAndReport stores messages and, if ctx belongs to a handler, reports the outcome to the
// middleware.
func (o *Outbox) storeAndReport(ctx context.Context, findTx txFinder, topic string, messages []*message.Message) error {
	handler := handlerctx.From(ctx)
	ctx, hasJoinedEventTx := handlertx.WatchJoining(ctx)

	if err := o.store(ctx, findTx, topic, messages); err != nil {
		err = wrapStoreError(topic, err)
		reportStoreError(ctx, handler, hasJoinedEventTx(), err)
		return err
	}

	// This checks for reused event IDs. It does nothing if handler is nil.
	handler.NoteOutgoing(o.table, topic, messages)
	return nil
}

// store encodes messages and inserts them, a chunk at a time, in the transaction that findTx finds
// in ctx.
//
//nolint:contextcheck // Each message has its own context.
func (o *Outbox) store(ctx context.Context, findTx txFinder, topic string, messages []*message.Message) error {
	tx, err := findTx(ctx)
	if err != nil {
		return err
	}

	// Brokers' publishers accept a canceled context, such as an errgroup's after Wait has returned,
	// so the outbox has to as well.
	ctx, cancel := withShutdownGrace(ctx)
	defer cancel()

	immediate := chunkWriter{insert: func(chunk []dialect.EncodedMessage) error { return o.insert(ctx, tx, chunk) }}
	delayed := chunkWriter{insert: func(chunk []dialect.EncodedMessage) error { return o.insertDelayed(ctx, tx, chunk) }}

	for _, msg := range messages {
		if err := checkSameTx(msg.Context(), findTx, tx); err != nil {
			return invalidMessageError{err: err}
		}

		// An invalidMessageError would let a handler that ignores it commit without the message.
		dueAt, err := o.checkDelay(topic, msg)
		if err != nil {
			return err
		}

		encoded, err := o.encodeMessage(topic, msg, dueAt)
		if err != nil {
			return invalidMessageError{err: err}
		}

		destination := &delayed
		if dueAt.IsZero() {
			destination = &immediate
		}
		if err := destination.add(encoded); err != nil {
			return err
		}
	}

	if err := immediate.flush(); err != nil {
		return err
	}
	return delayed.flush()
}

// checkSameTx returns an error unless ctx carries the transaction want.
func checkSameTx(ctx context.Context, findTx txFinder, want any) error {
	tx, err := findTx(ctx)
	if err != nil || tx != want {
		return errors.Join(errDifferentTxs, err)
	}
	return nil
}

// insert stores immediate messages with a single INSERT statement.
func (o *Outbox) insert(ctx context.Context, tx any, messages []dialect.EncodedMessage) error {
	envelopes := make([][]byte, len(messages))
	for i, msg := range messages {
		envelopes[i] = msg.Envelope
	}

	loc, err := o.dialect.Insert(ctx, tx, envelopes)
	if err != nil {
		return err
	}

	o.checkLocation(ctx, loc)
	o.wakeAfterCommit(ctx, loc)
	return nil
}

func wrapStoreError(topic string, err error) error {
	return fmt.Errorf("outbox: publish to topic %q: %w", topic, err)
}

// reportStoreError tells the middleware that messages weren't stored. Many handlers only log an
// error from Publish, so without this their event would silently commit without its messages.
//
// Normally, the attempt is rolled back. Where a retry would be useless or harmful, the middleware
// logs the error instead. joinedEventTx says whether any statement ran in the event's transaction,
// as it does if the transaction given to InTx is a savepoint.
// handler is nil outside a handler, which its methods allow.
func reportStoreError(ctx context.Context, handler *handlerctx.Context, joinedEventTx bool, err error) {
	if handler == nil && errors.Is(err, errNoTx) {
		// The caller may still be a handler, one that forgot to set the message's context.
		unjoined.NoteMessage(handlerctx.RefusedWithoutContext)
		return
	}

	// These errors would recur on every attempt, and existing handlers may rely on committing
	// despite them.
	isPermanent := isInvalidMessage(err) || errors.Is(err, idempotency.ErrNoTx)

	// If the handler uses its own transactions, a retry would repeat whatever it has already
	// committed.
	isUserTx := handlerctx.HasScope(ctx, handlerctx.UserTx)
	isSeparateTx := isUserTx && !joinedEventTx

	var reportErr error
	if isPermanent || isSeparateTx {
		const advice = "fix the logged error, and make the handler return any error from Publish"
		reportErr = handlerctx.Report(ctx, logs.RefusedMessage, advice, err)
	} else {
		reportErr = handlerctx.MarkRollback(ctx, err)
	}

	// Reporting fails once the handler has returned. Publishing that late is a mistake, except in
	// the user's own transaction, which may outlive the handler whose context it uses.
	if reportErr != nil && !isUserTx {
		handler.ReportLateUse()
	}
}

// isInvalidMessage reports whether the message itself caused err, by its contents or its size.
func isInvalidMessage(err error) bool {
	return errors.As(err, new(invalidMessageError)) || errors.Is(err, dialect.ErrTooLarge)
}

// invalidMessageError marks an error caused by the message itself, such as its encoding, so
// retrying can't help.
type invalidMessageError struct {
	err error
}

func (e invalidMessageError) Error() string {
	return e.err.Error()
}

func (e invalidMessageError) Unwrap() error {
	return e.err
}
