// Package transaction keeps the promise: a handler's writes commit together with the claim, or not at all. It knows nothing of retries,
// parking, routers or background work.
package transaction

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/progress"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Store is what a delivery needs of a store. The root package documents it and [Tx].
type Store interface {
	Claim(ctx context.Context, c event.Claim) (Tx, *event.Record, error)
}

// Tx is a transaction that holds a claim.
type Tx interface {
	Raw() any
	Commit(ctx context.Context, produced []*message.Message) error
	Rollback(ctx context.Context) error
	Fault(err error) fault.Kind

	// Explain adds what the store knows about an error of the handler.
	Explain(err error) error

	// These methods return zero values if the store lacks the optional interface.
	ClaimedAt() time.Time
	IsReadCommitted() bool
	Session() Session
	SelfWaiter() progress.SelfWaiter
	Writes() event.Writes
}

// Session knows what happened to the connection of a [Tx].
type Session interface {
	HasDeadlocked() bool
	IsLost() bool
	Witness(ctx context.Context) (isAlive func() bool)
}

// Work is what happens inside of a transaction. The methods are listed in the order of their calls.
type Work interface {
	// Admit returns an error if the handler must not get the event, although its claim was free.
	Admit() error
	// Handle calls the handler.
	Handle(s *handlerctx.Context) ([]*message.Message, error)
	// Prepare checks what the handler returned, and returns what to store.
	Prepare(produced []*message.Message) (stored []*message.Message, err error)
}

// End says what became of a transaction.
type End struct {
	Produced []*message.Message
	Writes   event.Writes
	Err      error
	// IsHalfDone reports whether the handler had committed the claim before it failed.
	IsHalfDone bool
	// UnknownCommit is nil unless COMMIT got no answer.
	UnknownCommit *UnknownCommit
	// cutShort is the error that the handler's context had when the handler succeeded. It is nil after a known rollback.
	cutShort error
}

// LogIfCutShort names an event that may have committed without all of its work. Nobody can see whether the handler has hidden an error,
// and released programs rely on the commit. The line follows COMMIT, because a person must not repair an event that has rolled back.
func (e End) LogIfCutShort(s *handlerctx.Context) {
	if e.cutShort != nil {
		s.Logger.Error("idempotency: handler returned nil after its context had ended, so work may be missing; "+
			"check the event as docs/troubleshooting.md says", e.cutShort, s.Fields())
	}
}

// UnknownCommit is a transaction that may have committed. Only the next claim can show that.
type UnknownCommit struct {
	Handler   *handlerctx.Context
	claimedAt time.Time
}

// Wrote reports whether d is not nil and has committed the record. Otherwise another instance did.
func (d *UnknownCommit) Wrote(record *event.Record) bool {
	return d != nil && (d.claimedAt.IsZero() || d.claimedAt.Equal(record.ClaimedAt))
}

// For returns the doubt of another event in the same transaction.
func (d *UnknownCommit) For(handler *handlerctx.Context) *UnknownCommit {
	return &UnknownCommit{Handler: handler, claimedAt: d.claimedAt}
}

// Run does the work in the transaction that holds the claim, and commits. Nothing of a failed attempt reaches the next one or a
// dead-letter queue.
func Run(ctx context.Context, tx Tx, s *handlerctx.Context, work Work, watch *progress.Watch) (end End) {
	msg := s.Msg
	uuid, metadata, payload := msg.UUID, msg.Metadata, msg.Payload
	// The handler gets copies, because in-memory brokers redeliver the same bytes.
	msg.Metadata, msg.Payload = maps.Clone(metadata), bytes.Clone(payload)
	isCommitted := false
	// A deferred function runs even if the handler calls runtime.Goexit.
	defer func() {
		// Returned messages are stored in the transaction, so they count as a write.
		if end.Writes = tx.Writes(); len(end.Produced) > 0 {
			end.Writes = event.HasWritten
		}
		if isCommitted {
			return
		}
		// All other errors of Rollback show in tx.Fault.
		if ended := Rollback(ctx, tx); errors.Is(ended, fault.ErrTxEnded) {
			end.Err, end.IsHalfDone = fmt.Errorf("%w: %w", fault.ErrHalfDone, errors.Join(ended, end.Err)), true
		}
		// A write to a nacked message would race with the subscriber, which copies it at once.
		if !wait.IsClosed(msg.Nacked()) {
			msg.UUID, msg.Metadata, msg.Payload = uuid, metadata, payload
		}
	}()
	// A handler that began with an ended context could hide the errors of all its work.
	err := cmp.Or(work.Admit(), s.Err())
	if err != nil {
		return End{Err: err}
	}

	var produced, stored []*message.Message
	watch.Measure(ctx, progress.TheHandler, tx.SelfWaiter(), func() { produced, stored, err = handle(s, work) }) //nolint:contextcheck // The handler has its own context.
	if err != nil {
		return End{Err: tx.Explain(err)}
	}
	cutShort := s.Err()

	// COMMIT has no time limit, because a slow one would never get through. The store notices a lost connection.
	watch.Measure(ctx, progress.TheCommit, nil, func() { err = tx.Commit(context.WithoutCancel(ctx), stored) })
	switch {
	case err == nil:
		isCommitted = true
		return End{Produced: produced, cutShort: cutShort}
	case errors.Is(err, fault.ErrRolledBack), errors.Is(err, fault.ErrTxEnded):
		return End{Err: err}
	}
	return End{Err: err, UnknownCommit: &UnknownCommit{Handler: s, claimedAt: tx.ClaimedAt()}, cutShort: cutShort}
}

// handle calls the handler and checks what it returns.
func handle(s *handlerctx.Context, work Work) (produced, stored []*message.Message, err error) {
	cause, err := s.Run(func() (err error) {
		produced, err = work.Handle(s)
		return err
	})
	if err != nil && errors.Is(cause, fault.ErrRepeated) {
		// The last run of an inner Retry failed as well, so its error counts.
		return nil, nil, err
	}
	if cause != nil && !errors.Is(err, cause) {
		return nil, nil, fmt.Errorf("%w: %w", fault.ErrRolledBack, errors.Join(cause, err))
	}
	if err == nil {
		err = s.Calls.Check()
	}
	// A commit would turn the redelivery that the handler asked for into a duplicate.
	if err == nil && wait.IsClosed(s.Msg.Nacked()) {
		err = errors.New("the handler nacked the message")
	}
	if err != nil {
		return nil, nil, err
	}
	if stored, err = work.Prepare(produced); err != nil {
		return nil, nil, fmt.Errorf("%w: %w", fault.ErrRolledBack, err)
	}
	s.NoteOutgoing("", message.PublishTopicFromCtx(s), produced)
	s.LogMistakes()
	return produced, stored, nil
}

// Rollback ends tx even if ctx has ended.
func Rollback(ctx context.Context, tx Tx) error {
	ctx, cancel := wait.Detached(ctx)
	defer cancel()
	return tx.Rollback(ctx)
}

// Witness watches a second connection. Errors cannot distinguish an outage from an event that breaks its connection, but an outage
// breaks both. The first result is nil if none is watched.
func Witness(ctx context.Context, tx Tx, timeout time.Duration) (isAlive func() bool, stop func()) {
	session := tx.Session()
	if session == nil {
		return nil, func() {}
	}
	ctx, stop = context.WithCancel(ctx)
	if timeout > 0 {
		// The wait for a connection must not use up the handler's time.
		defer time.AfterFunc(timeout/10, stop).Stop()
	}
	return session.Witness(ctx), stop
}
