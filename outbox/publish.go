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
)

type txKey struct{}

// InTx returns a context for messages that are published outside of handlers. Publish stores them in tx, which is a [pgx.Tx]
// or a [*sql.Tx]. Commit it yourself.
func InTx(ctx context.Context, tx any) context.Context { return context.WithValue(ctx, txKey{}, tx) }

func txFrom(ctx context.Context) (any, error) {
	if tx := ctx.Value(txKey{}); tx != nil {
		return tx, nil
	}
	return idempotency.TxFromContext[any](ctx)
}

// An insert has up to maxInsert messages with up to maxInsertBytes, or one that is larger.
const (
	maxInsert      = 10
	maxInsertBytes = 1 << 20
)

// Publish stores the messages in the transaction that their context leads to. Messages without a UUID get one.
//
// Return its error from the handler, so that the transaction rolls back. The error wraps [idempotency.ErrNoTx] if the context
// leads to no transaction.
//
// A transaction of another database stores the messages there. Unless this process forwards that database, Publish logs an error
// through log/slog. If the database has another name on PostgreSQL and its outbox was never used, Publish fails with
// [idempotency.ErrSetup].
func (o *Outbox) Publish(topic string, messages ...*message.Message) error {
	if len(messages) == 0 {
		return nil
	}
	if err := o.publish(topic, messages); err != nil {
		return fmt.Errorf("outbox: publish to topic %q: %w", topic, err)
	}
	return nil
}

// Close does nothing. A router closes its publishers while handlers still run.
func (o *Outbox) Close() error { return nil }

func (o *Outbox) publish(topic string, messages []*message.Message) error {
	ctx := messages[0].Context()
	tx, err := txFrom(ctx)
	if err != nil {
		return err
	}
	var envelopes [][]byte
	size := 0
	for _, msg := range messages {
		if other, err := txFrom(msg.Context()); err != nil || other != tx {
			return errors.Join(errors.New("messages belong to different transactions; call SetContext on each"), err)
		}
		envelope, err := wrap(topic, msg)
		if err != nil {
			return err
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
	}
	return err
}

// envelope is how a message is stored. Watermill's forwarder uses the same format.
type envelope struct {
	Topic    string           `json:"destination_topic"`
	UUID     string           `json:"uuid"`
	Payload  []byte           `json:"payload"`
	Metadata message.Metadata `json:"metadata"`
}

func wrap(topic string, msg *message.Message) ([]byte, error) {
	if topic == "" {
		return nil, errors.New("the topic is empty")
	}
	if msg.UUID == "" {
		msg.UUID = watermill.NewUUID()
	}
	// JSON would replace the invalid bytes.
	if !utf8.ValidString(fmt.Sprint(topic, msg.UUID, msg.Metadata)) {
		return nil, fmt.Errorf("topic, UUID or metadata of message %q is not UTF-8; encode it", msg.UUID)
	}
	e := envelope{topic, msg.UUID, msg.Payload, msg.Metadata}
	if e.Metadata == nil {
		// Publishers may write to the metadata.
		e.Metadata = message.Metadata{}
	}
	return json.Marshal(e)
}

func unwrap(stored []byte) (topic string, msg *message.Message, err error) {
	var e envelope
	if err := json.Unmarshal(stored, &e); err != nil {
		return "", nil, err
	}
	msg = message.NewMessage(e.UUID, e.Payload)
	msg.Metadata = e.Metadata
	return e.Topic, msg, nil
}
