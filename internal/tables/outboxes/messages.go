package outboxes

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// FreshFor is how long a forwarder may begin to publish messages that it has read. It then reads them again, and so notices a discard.
const FreshFor = time.Second

// Envelope is how a message is stored. Watermill's forwarder uses the same format.
type Envelope struct {
	Topic    string           `json:"destination_topic"`
	UUID     string           `json:"uuid"`
	Payload  []byte           `json:"payload"`
	Metadata message.Metadata `json:"metadata"`
}

// Message waits in an outbox. If its envelope is corrupt, it has no topic, and the stored bytes are its payload.
type Message struct {
	Number int64
	// Stamp distinguishes messages with the same number.
	Stamp int64 `json:"-"`
	// EventID is empty unless the metadata has [idempotency.EventIDMetadata].
	Topic, UUID, EventID string
	StoredAt             time.Time
	// Bytes is the size of the whole payload.
	Bytes    int64
	Metadata message.Metadata
	Payload  []byte
	// IsCut reports whether Payload has only the first bytes. It is false if no content was asked for.
	IsCut bool
}

// Message returns the message with the given number, or the first message if number is 0. It returns nil if the message or the outbox
// does not exist. If maxBytes is 0, the result has neither metadata nor payload.
func (t *Tables) Message(ctx context.Context, name string, number int64, maxBytes int) (*Message, error) {
	o, err := t.named(ctx, name)
	if o == nil {
		return nil, err
	}
	var m *Message
	var stored []byte
	err = t.read(ctx, *o, t.readMessage, []any{number, cmp.Or(number, math.MaxInt64)}, func(row *sql.Rows) error {
		m = new(Message)
		return row.Scan(&m.Number, tables.Timestamp{To: &m.StoredAt}, &stored, &m.Stamp)
	})
	if err != nil || m == nil {
		return nil, o.explainRead(err)
	}
	var e Envelope
	if json.Unmarshal(stored, &e) != nil || e.Topic == "" {
		e = Envelope{Payload: stored}
	}
	m.Topic, m.UUID, m.EventID, m.Bytes = e.Topic, e.UUID, e.Metadata.Get(idempotency.EventIDMetadata), int64(len(e.Payload))
	if maxBytes > 0 {
		m.Metadata, m.Payload, m.IsCut = e.Metadata, e.Payload[:min(maxBytes, len(e.Payload))], len(e.Payload) > maxBytes
	}
	return m, nil
}

// Discard deletes a message, and reports whether it existed. A call of the publisher that is under way may still deliver it.
//
// A forwarder may have the message in memory behind others. So unless it is the first one, Discard returns only after [FreshFor].
func (t *Tables) Discard(ctx context.Context, name string, number, stamp int64) (existed bool, err error) {
	o, err := t.named(ctx, name)
	if o == nil {
		return false, err
	}
	var first, deleted int64
	err = t.read(ctx, *o, t.firstMessages, []any{1}, func(row *sql.Rows) error { return row.Scan(&first, new([]byte)) })
	if err != nil {
		return false, o.explainRead(err)
	}
	statement := t.discardMessage
	if o.mayLease {
		statement = t.discardAndKeepLease
	}
	err = t.tables.Write(ctx, func(conn tables.Conn) (err error) {
		if t.lockOutbox != "" {
			_, err = conn.ExecContext(ctx, t.lockOutbox, o.schema+o.table)
		}
		if err == nil {
			deleted, err = tables.Affected(conn.ExecContext(ctx, o.text(statement), number, stamp))
		}
		return err
	})
	if isDenied(err) {
		err = fmt.Errorf("%w; grant DELETE on the table", ErrClosed)
	}
	if err != nil || deleted == 0 {
		return false, tables.Describe("discard a message of outbox "+o.name(), err)
	}
	if number != first {
		wait.Sleep(ctx, FreshFor)
	}
	return true, nil
}
