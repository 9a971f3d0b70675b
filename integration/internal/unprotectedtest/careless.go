package unprotectedtest

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/outboxtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// This file has the scenarios of handlers that ignore the errors of the outbox, or give two messages one ID.

// addCareless adds a handler and a batch handler for each of the outbox's two publishers. They write a row, and then call publish.
func (p publishing) addCareless(publish func(ctx context.Context, to message.Publisher) error) (handlers int) {
	for name, to := range map[string]message.Publisher{"publisher": p.publisher, "outbox": p.box} {
		handle := func(ctx context.Context) error {
			err := p.db.write(ctx)
			_ = publish(ctx, to)
			return err
		}
		p.add(name, handle)
		idempotency.AddBatchHandler(p.Router, name+"-batches", name+"-batches", p.broker, func(msgs []*message.Message) error {
			return handle(msgs[0].Context())
		})
	}
	return len(p.Handlers())
}

func (p publishing) sendToEach() {
	for handler := range p.Handlers() {
		p.send(handler, 1)
	}
}

func ended(ctx context.Context) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	return ctx
}

func testPublishWithAnEndedContext(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d)
	handlers := p.addCareless(func(ctx context.Context, to message.Publisher) error {
		return to.Publish("labels", message.NewMessageWithContext(ended(ctx), "label", nil))
	})
	p.start()

	p.sendToEach()
	tx, err := p.db.Pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	require.NoError(t, errors.Join(p.publish(outbox.InTx(ended(t.Context()), tx)), tx.Commit()))

	p.requireWays(handlers+1, 0)
	require.Equal(t, handlers, dbtest.SelectInt(t, p.db.Pool, read))
	require.Empty(t, p.log.With("level=ERROR"))
}

func failInserts(d dbtest.Driver) string {
	if strings.HasPrefix(d.Name, "SQLite") {
		return "create trigger obstacle before insert on idempotency_outbox begin select raise(abort, 'takes_nothing'); end"
	}
	return "alter table idempotency_outbox add constraint takes_nothing check (created_at is null)"
}

// A repository's transaction would hide the failed insert even on PostgreSQL.
func testIgnoredInsertFailsTheAttempt(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	handlers := p.addCareless(func(ctx context.Context, to message.Publisher) error {
		return p.db.inTx(ctx, func(execFunc) error { return to.Publish("labels", message.NewMessageWithContext(ctx, "label", nil)) })
	})
	p.start()
	dbtest.ExecuteAll(t, p.db.Pool, failInserts(d))

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireDeadLetters(handlers, "takes_nothing")
}

// A savepoint is part of the attempt. A transaction on the pool is not, but its message is missing all the same.
func testIgnoredInsertWithInTx(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	p.add("savepoint", func(ctx context.Context) error {
		err := p.db.write(ctx)
		_ = p.db.inRawTx(ctx, func(tx any) error { return p.publish(outbox.InTx(ctx, tx)) })
		return err
	})
	p.add("pool", func(ctx context.Context) error {
		_ = p.db.inPoolTx(ctx, func(tx any) error { return p.publish(outbox.InTx(ctx, tx)) })
		return p.db.write(ctx)
	})
	p.start()
	dbtest.ExecuteAll(t, p.db.Pool, failInserts(d))

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireDeadLetters(2, "takes_nothing")
}

func testIgnoredRefusalFailsTheAttempt(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	handlers := p.addCareless(func(ctx context.Context, to message.Publisher) error {
		return to.Publish("labels", message.NewMessageWithContext(ctx, "\xff", nil))
	})
	p.start()

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireDeadLetters(handlers, "is not UTF-8")
}

func testIgnoredRefusalWithInTx(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	p.add("savepoint", func(ctx context.Context) error {
		return errors.Join(p.db.write(ctx), p.db.inRawTx(ctx, func(tx any) error {
			_ = p.box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "\xff", nil))
			return nil
		}))
	})
	p.start()

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireDeadLetters(1, "is not UTF-8")
}

func testIgnoredMessageWithoutContext(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	handlers := p.addCareless(func(_ context.Context, to message.Publisher) error {
		return to.Publish("labels", message.NewMessage("label", nil))
	})
	p.start()

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireWays(0, handlers)
	p.requireDeadLetters(handlers, "unprotectedtest/careless.go:", "context")
}

func reserved(ctx context.Context, role string) *message.Message {
	msg := message.NewMessageWithContext(ctx, "", nil)
	msg.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(ctx, role))
	return msg
}

func testSameOutgoingIDFailsTheAttempt(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	p.addCareless(func(ctx context.Context, to message.Publisher) error {
		return errors.Join(to.Publish("items", reserved(ctx, "bolt")), to.Publish("items", reserved(ctx, "bolt")))
	})
	p.AddHandler("returns", "returns", p.broker, "items", p.publisher, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{reserved(msg.Context(), "bolt")}, p.publisher.Publish("items", reserved(msg.Context(), "bolt"))
	})
	p.start()

	p.sendToEach()

	require.Zero(t, dbtest.SelectInt(t, p.db.Pool, read))
	p.requireWays(0, len(p.Handlers()))
	p.requireDeadLetters(len(p.Handlers()), `topic "items" received two messages`, "OutgoingID")
}

func testSameOutgoingIDElsewhere(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d)
	mirror := outboxtest.Open(t, p.db.Pool, outbox.WithName("mirror"))
	attempts := 0
	p.add("right", func(ctx context.Context) error {
		err := errors.Join(
			p.publisher.Publish("items", reserved(ctx, "bolt"), reserved(ctx, "nut")),
			p.publisher.Publish("stock", reserved(ctx, "bolt")), mirror.Publish("items", reserved(ctx, "bolt")))
		if attempts++; attempts == 1 {
			return errPaper
		}
		return err
	})
	p.start()

	p.sendToEach()

	p.requireWays(3, 0)
	require.Empty(t, p.log.With("level=ERROR"))
}

// The first message never leaves, so the consumer gets only one with that ID.
func testSameOutgoingIDAfterARollback(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	inTxTwice := func(inTx func(ctx context.Context, do func(tx any) error) error) handlerFunc {
		return func(ctx context.Context) error {
			publish := func(tx any) error { return p.publisher.Publish("items", reserved(outbox.InTx(ctx, tx), "bolt")) }
			_ = inTx(ctx, func(tx any) error { return errors.Join(publish(tx), errPaper) })
			return inTx(ctx, publish)
		}
	}
	p.add("savepoint", inTxTwice(p.db.inRawTx))
	if !d.Is("SQLite") {
		p.add("pool", inTxTwice(p.db.inPoolTx))
	}
	p.start()

	p.sendToEach()

	p.requireWays(len(p.Handlers()), 0)
}

// A handler may retry a transaction of its own, as long as the message is stored in the end.
func testRetriedPublishWithInTx(t *testing.T, d dbtest.Driver) {
	p := newPublishing(t, d, idempotency.WithRetries(0))
	publishAfterAFailure := func(topic, payload string) handlerFunc {
		return func(ctx context.Context) error {
			_ = p.db.inPoolTx(ctx, func(tx any) error {
				return p.box.Publish("labels", message.NewMessageWithContext(outbox.InTx(ctx, tx), "\xff", []byte("bolt")))
			})
			return errors.Join(p.db.write(ctx), p.db.inPoolTx(ctx, func(tx any) error {
				return p.box.Publish(topic, message.NewMessageWithContext(outbox.InTx(ctx, tx), "valid", []byte(payload)))
			}))
		}
	}
	p.add("other-topic", publishAfterAFailure("stock", "bolt"))
	p.add("other-payload", publishAfterAFailure("labels", "nut"))
	p.add("same", publishAfterAFailure("labels", "bolt"))
	p.start()

	p.sendToEach()

	require.Equal(t, 1, dbtest.SelectInt(t, p.db.Pool, read))
	require.Empty(t, p.log.With("level=ERROR", "handler=same"))
	p.requireDeadLetters(2, "the handler went on without it", "is not UTF-8")
}
