package idempotency

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// The first byte of a fingerprint says how it was made. Only fingerprints that were made in the same way are compared.
const (
	defaultContent = 1
	customContent  = 2
)

// By default, type, source and payload are the content. Brokers, retries and replays change the UUID, the topic and other
// metadata. Watermill's CQRS marshalers put the type into "name".
var (
	typeMetadata   = append(cloudEventSpellings("type"), "name")
	sourceMetadata = cloudEventSpellings("source")
)

// fingerprint returns the fingerprint of a message, or nil if none is wanted.
func (c *config) fingerprint(msg *message.Message) ([]byte, error) {
	kind, body := byte(defaultContent), []byte(msg.Payload)
	var head []byte
	switch {
	case c.content == nil:
		eventType, source := firstSet(msg.Metadata, typeMetadata), firstSet(msg.Metadata, sourceMetadata)
		// The lengths keep two contents from looking the same.
		head = binary.BigEndian.AppendUint64(head, uint64(len(eventType)))
		head = binary.BigEndian.AppendUint64(head, uint64(len(source)))
		head = append(append(head, eventType...), source...)
	case *c.content == nil:
		return nil, nil
	default:
		kind = customContent
		err := guard(func() (err error) {
			body, err = (*c.content)(msg)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("idempotency: the function of WithFingerprint failed: %w", err)
		}
	}
	hash := sha256.New()
	hash.Write(head)
	hash.Write(body)
	return hash.Sum([]byte{kind}), nil
}

func firstSet(metadata message.Metadata, names []string) string {
	for _, name := range names {
		if value, ok := metadata[name]; ok {
			return value
		}
	}
	return ""
}

// checkConflict returns an [ErrConflict] if a duplicate has other content than the event that was processed.
func checkConflict(received []byte, record *Record) error {
	processed := record.Fingerprint
	if len(received) == 0 || len(processed) == 0 || received[0] != processed[0] || bytes.Equal(received, processed) {
		return nil
	}
	return fmt.Errorf("%w: type, source or payload differ from what was processed at %s; give each event its own ID, or compare other content by WithFingerprint",
		ErrConflict, record.ClaimedAt.UTC().Format(time.RFC3339))
}
