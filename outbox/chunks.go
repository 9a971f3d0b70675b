package outbox

import (
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/outbox/internal/dialect"
)

// These limits apply to each INSERT statement. A message larger than maxInsertBytes is inserted on
// its own.
const (
	maxInsertMessages = 10
	maxInsertBytes    = 1 << 20
)

// chunkWriter groups messages into chunks that each take one INSERT statement.
type chunkWriter struct {
	insert func(chunk []dialect.EncodedMessage) error

	chunk []dialect.EncodedMessage
	bytes int
}

// add appends msg to the current chunk, inserting that chunk first if it's full.
func (w *chunkWriter) add(msg dialect.EncodedMessage) error {
	hasRoom := len(w.chunk) < maxInsertMessages && w.bytes+len(msg.Envelope) <= maxInsertBytes
	if !hasRoom {
		if err := w.flush(); err != nil {
			return err
		}
	}

	w.chunk = append(w.chunk, msg)
	w.bytes += len(msg.Envelope)
	return nil
}

// flush inserts the current chunk, unless it's empty.
func (w *chunkWriter) flush() error {
	if len(w.chunk) == 0 {
		return nil
	}

	chunk := w.chunk
	w.chunk = nil
	w.bytes = 0

	err := w.insert(chunk)
	if !errors.Is(err, dialect.ErrTooLarge) || len(chunk) == 1 {
		return err
	}

	// The server's limit is lower than ours, so each message may still fit on its own.
	for single := range slices.Chunk(chunk, 1) {
		if err := w.insert(single); err != nil {
			return err
		}
	}
	return nil
}
