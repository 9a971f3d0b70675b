package outbox

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/database/handlertx"
	"github.com/watermill-idempotency/idempotency/internal/database/unjoined"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// errNoTx replaces the advice of the root package, because the usual mistake here is a new message that has no context yet.
var errNoTx = fmt.Errorf("%w; call msg.SetContext with the handler's context or with outbox.InTx, and check that Install protects the handler",
	idempotency.ErrNoTx)

type txKey struct{}

// InTx returns a context that makes [Publisher.Publish] store messages in tx, which must be a pgx.Tx or a [*sql.Tx].
// Use it to publish from outside a handler, such as in an HTTP endpoint. Pass the context to your CQRS bus or to the
// message's SetContext.
//
// You're responsible for committing tx. Once you do, the outbox picks up the messages on its next poll.
func InTx(ctx context.Context, tx any) context.Context {
	return context.WithValue(handlerctx.WithScope(ctx, handlerctx.UserTx), txKey{}, tx)
}

func txFrom(ctx context.Context) (any, error) {
	if tx := ctx.Value(txKey{}); tx != nil {
		return tx, nil
	}
	tx, err := idempotency.TxFromContext[any](ctx)
	if errors.Is(err, idempotency.ErrNoTx) {
		return nil, errNoTx
	}
	return tx, err
}

// An insert has up to maxInsert messages with up to maxInsertBytes, or one that is larger.
const (
	maxInsert      = 10
	maxInsertBytes = 1 << 20
)

// Publish stores messages in the transaction carried by their context, as [Publisher.Publish] does. If the context has
// no transaction, it returns an error wrapping [idempotency.ErrNoTx].
func (o *Outbox) Publish(topic string, messages ...*message.Message) error {
	if len(messages) == 0 {
		return nil
	}
	return o.publish(messages[0].Context(), txFrom, topic, messages)
}

// Close does nothing, because a router can close its publishers while handlers are still running.
func (o *Outbox) Close() error { return nil }

// publish needs a context in which txOf finds the transaction of the messages. Many handlers only log its error, so it also makes sure
// that no event commits in silence without them.
func (o *Outbox) publish(ctx context.Context, txOf func(context.Context) (any, error), topic string, messages []*message.Message) error {
	handler, isUserTx := handlerctx.From(ctx), handlerctx.HasScope(ctx, handlerctx.UserTx)
	ctx, hasJoined := handlertx.WatchJoining(ctx)
	err := o.store(ctx, txOf, topic, messages)
	if err == nil {
		handler.NoteOutgoing(o.table, topic, messages)
		handler.NoteRepublished(topic, messages) //nolint:contextcheck // The handler is a context itself.
		return nil
	}
	err = fmt.Errorf("outbox: publish to topic %q: %w", topic, err)
	isRefused := errors.As(err, new(refusal)) || errors.Is(err, idempotency.ErrNoTx)
	// Another attempt would repeat what the handler has committed in transactions of its own.
	isBesideEvent := isUserTx && !hasJoined()
	var tooLate error
	switch {
	case handler == nil && errors.Is(err, errNoTx):
		unjoined.NoteMessage(handlerctx.RefusedWithoutContext)
	case isRefused, isBesideEvent:
		tooLate = handlerctx.Report(ctx, logs.RefusedMessage, "fix what the error names, and return the error of Publish", err)
	default:
		tooLate = handlerctx.MarkRollback(ctx, err)
	}
	// A transaction of the user may outlive the handler that has lent it its context.
	if tooLate != nil && !isUserTx {
		handler.NoteRefusal()
	}
	return err
}

// refusal is an error that would recur in each attempt. A released handler may rely on getting past it.
type refusal struct{ error }

func (r refusal) Unwrap() error { return r.error }

//nolint:contextcheck // Each message has its own context.
func (o *Outbox) store(ctx context.Context, txOf func(context.Context) (any, error), topic string, messages []*message.Message) error {
	tx, err := txOf(ctx)
	if err != nil {
		return err
	}
	// The publishers of brokers ignore an ended context, such as that of an errgroup after its Wait.
	ctx, cancel := outlive(ctx)
	defer cancel()
	var envelopes [][]byte
	size := 0
	for _, msg := range messages {
		if other, err := txOf(msg.Context()); err != nil || other != tx {
			return refusal{errors.Join(errors.New("messages belong to different transactions; call SetContext on each"), err)}
		}
		envelope, err := wrap(topic, msg)
		if err != nil {
			return refusal{err}
		}
		if size += len(envelope); len(envelopes) == maxInsert || size > maxInsertBytes && len(envelopes) > 0 {
			if err := o.insert(ctx, tx, envelopes); err != nil {
				return err
			}
			envelopes, size = nil, len(envelope)
		}
		envelopes = append(envelopes, envelope)
	}
	return o.insert(ctx, tx, envelopes)
}

func (o *Outbox) insert(ctx context.Context, tx any, envelopes [][]byte) error {
	p, err := o.dialect.insert(ctx, tx, envelopes)
	if err == nil {
		o.checkPlace(ctx, p)
		o.wakeAfterCommit(ctx, p)
	}
	return err
}

func wrap(topic string, msg *message.Message) ([]byte, error) {
	if topic == "" {
		return nil, errors.New("the topic is empty")
	}
	if msg.UUID == "" {
		msg.UUID = watermill.NewUUID()
	}
	// JSON would replace the invalid bytes.
	if !utf8.ValidString(fmt.Sprintln(topic, msg.UUID, msg.Metadata)) {
		return nil, fmt.Errorf("topic, UUID or metadata of message %q is not UTF-8; encode it", msg.UUID)
	}
	e := outboxes.Envelope{Topic: topic, UUID: msg.UUID, Payload: msg.Payload, Metadata: compat.WithDelay(msg).Metadata}
	if withTrace, ok := msg.Context().Value(contract.TraceKey{}).(contract.TraceFunc); ok {
		e.Metadata = withTrace(msg.Context(), e.Metadata)
	}
	return json.Marshal(e)
}

func unwrap(stored []byte) (topic string, msg *message.Message, err error) {
	var e outboxes.Envelope
	if err := json.Unmarshal(stored, &e); err != nil {
		return "", nil, err
	}
	msg = message.NewMessage(e.UUID, e.Payload)
	msg.Metadata = e.Metadata
	return e.Topic, msg, nil
}
