package outbox

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/internal/wait"
	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// These errors end a run without blaming its message, which is then loaded again.
var (
	errPostponed       = errors.New("the message has to wait for its topic")
	errSharedRejection = errors.New("the broker rejected a batch that the message was part of")
)

// loadError is a database error from a sender.
type loadError struct {
	error
}

// send implements [sendFunc]. It runs on a sender's goroutine.
func (f *keyedForwarder) send(ctx context.Context, m loadedMessage, goesAlone bool, done func(isPublished bool, err error)) {
	if !m.Exists() && isOversized(m.entry) {
		var err error
		if m, err = f.loadOversized(ctx, m.entry); err != nil {
			done(false, loadError{err})
			return
		}
	}
	if !m.Exists() {
		done(false, nil)
		return
	}

	topic, msg, err := decodeMessage(m.Message)
	if err != nil {
		done(false, messageError{offset: m.Offset, err: err})
		return
	}

	pass, ok := f.gates.enter(topic, goesAlone)
	if !ok {
		done(false, errPostponed)
		return
	}
	if ctx.Err() != nil || wait.IsClosed(f.senders.stop) || !time.Now().Before(m.expiresAt) {
		f.gates.leave(pass, nil)
		done(false, errPostponed)
		return
	}

	f.publish(ctx, topic, msg, func(err error) {
		isShared := f.gates.leave(pass, err)

		switch {
		case err == nil:
			f.hasPublished.Store(true)
			done(true, nil)
		case isShared:
			done(false, errSharedRejection)
		default:
			done(false, messageError{offset: m.Offset, err: wrapPublishError(topic, msg, err)})
		}
	})
}

func (f *keyedForwarder) loadOversized(ctx context.Context, entry dialect.Entry) (loadedMessage, error) {
	messages, err := queryInTx(ctx, f.outbox, func(ctx context.Context, q dialect.Querier) ([]dialect.Message, error) {
		return f.outbox.dialect.Load(ctx, q, []int64{entry.Offset})
	})

	m := loadedMessage{entry: entry, expiresAt: time.Now().Add(outboxes.FreshFor)}
	if i := slices.IndexFunc(messages, func(stored dialect.Message) bool { return stored.RowID == entry.RowID }); i >= 0 {
		m.Message = messages[i]
	}
	return m, err
}
