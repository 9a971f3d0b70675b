package unprotectedtest

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// This file has the scenarios in which an event counts as processed, although its work is lost.

var errPaper = errors.New("out of paper")

// A correct handler may give up on its goroutine, for example at a shutdown.
func testStatementAfterAFailedHandler(t *testing.T, d dbtest.Driver) {
	db, failed := open(t, d), make(chan context.Context, 1)
	s := newService(t, db.store)
	s.add("label", func(ctx context.Context) error {
		if len(failed) == 0 {
			failed <- context.WithoutCancel(ctx)
			return errPaper
		}
		return db.write(ctx)
	})
	s.start()

	s.send("label", 1)

	require.ErrorIs(t, db.write(<-failed), idempotency.ErrTxEnded)
	require.Empty(t, s.log.With("level=ERROR"))
}

func testEmptyRetry(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	s := newService(t, db.store)
	nothing := func(context.Context) error { return nil }
	reads := func(ctx context.Context) error { return db.exec(ctx, read) }
	// twice returns a handler whose first attempt for each event fails.
	twice := func(first, retry handlerFunc) handlerFunc {
		attempts := 0
		return func(ctx context.Context) error {
			if attempts++; attempts%2 == 1 {
				return errors.Join(first(ctx), errPaper)
			}
			return retry(ctx)
		}
	}
	s.add("throttled", twice(db.write, nothing))
	s.addParkedBatches("throttled-batches", twice(db.write, nothing))
	s.add("correct", twice(db.write, db.write))
	s.add("looks-first", twice(db.write, reads))
	s.add("only-reads", twice(reads, nothing))
	returns := twice(db.write, nothing)
	s.AddHandler("returns", "returns", s.broker, "labels", s.broker, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{message.NewMessage("label/"+msg.UUID, nil)}, returns(msg.Context())
	})
	s.start()

	for _, handler := range []string{"throttled", "throttled", "throttled-batches", "correct", "looks-first", "only-reads", "returns"} {
		s.send(handler, 1)
	}

	const text = "retry committed without a statement"
	require.Len(t, s.log.With(text), 3)
	for _, eventID := range []string{"1", "2", "3"} {
		require.Len(t, s.log.With(text, "level=INFO", "handler=throttled", "event_id="+eventID), 1)
	}
	require.Empty(t, s.log.With("level=ERROR"))
}
