package idempotency

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/canonical"
)

// WithIgnoredFields leaves fields of a JSON payload out when a repeat is compared with the event that was processed. Name what
// the producer renews each time, such as "sent_at". Dots lead into objects, and into each element of an array: "items.seen_at".
// By default, only traceparent and tracestate of a CloudEvent are left out.
//
// You can change the fields at any time. Redeliveries of older events stay duplicates, and conflicts with them are still found.
func WithIgnoredFields(paths ...string) Option {
	return func(c *config) { c.comparison.ignored = slices.Clone(paths) }
}

// WithFingerprint sets the function that returns the content of an event. If an event ID is reused with different content, the
// message is refused with [ErrConflict]. The default content is the type, the source and the payload, and JSON is compared by
// value. The type is a CloudEvents type in the metadata, or else metadata "name". Prefer [WithIgnoredFields] and
// [WithProtobuf], which build on the default.
//
// Only the function's result is compared, so include the event's type. Its errors count as the handler's. Give nil to compare
// nothing. If you change the function, events that were processed before it look like conflicts when they are redelivered.
func WithFingerprint(content func(msg *message.Message) ([]byte, error)) Option {
	return func(c *config) { c.comparison.custom = &content }
}

// comparison decides whether two messages with one event ID have the same content.
type comparison struct {
	custom   *func(msg *message.Message) ([]byte, error)
	ignored  []string
	protobuf *protobufTypes
}

// The first byte of a fingerprint is its kind. Each release accepts any content for a kind that it does not know.
const (
	// exactContent is followed by the digest of the payload as it arrived.
	exactContent = 1
	// customContent is followed by the hash of what the function of WithFingerprint returned.
	customContent = 2
	// canonicalContent is followed by the short digest of the canonical payload, which no option affects. If options change that
	// payload, the short digest of their result comes last.
	canonicalContent = 3
)

// shortDigest is how many of a digest's last bytes are compared. Two must fit into the 64 bytes that storetest asks of a store.
const shortDigest = 24

// By default, type, source and payload are the content. Brokers, retries and replays change the UUID, the topic and other
// metadata. Watermill's CQRS marshalers put the type into "name".
var (
	typeMetadata   = append(cloudEventSpellings("type"), "name")
	sourceMetadata = cloudEventSpellings("source")
)

func (c *comparison) validate() error {
	var errs []error
	if c.custom != nil && (len(c.ignored) > 0 || c.protobuf != nil) {
		errs = append(errs, errors.New("WithIgnoredFields and WithProtobuf have no effect with WithFingerprint; remove it or them"))
	}
	if slices.Contains(c.ignored, "") {
		errs = append(errs, errors.New(`WithIgnoredFields: a path is empty; name a field, such as "sent_at"`))
	}
	if c.protobuf != nil && c.protobuf.err != nil {
		errs = append(errs, fmt.Errorf("WithProtobuf: %w", c.protobuf.err))
	}
	return errors.Join(errs...)
}

// fingerprint returns the fingerprint of a message, or nil if none is wanted.
func (c *comparison) fingerprint(msg *message.Message) ([]byte, error) {
	if c.custom != nil {
		return c.customFingerprint(msg)
	}
	whole := canonical.JSON(msg.Payload)
	switch relevant := c.applyOptions(msg, whole); {
	case !bytes.Equal(relevant, whole):
		return slices.Concat([]byte{canonicalContent}, short(digest(msg, whole)), short(digest(msg, relevant))), nil
	case !bytes.Equal(whole, msg.Payload):
		return append([]byte{canonicalContent}, short(digest(msg, whole))...), nil
	}
	// Older releases know this kind, so they find conflicts with it.
	return append([]byte{exactContent}, digest(msg, whole)...), nil
}

func (c *comparison) customFingerprint(msg *message.Message) ([]byte, error) {
	if *c.custom == nil {
		return nil, nil
	}
	var content []byte
	err := guard(func() (err error) {
		content, err = (*c.custom)(msg)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("idempotency: the function of WithFingerprint failed: %w", err)
	}
	hash := sha256.Sum256(content)
	return append([]byte{customContent}, hash[:]...), nil
}

func (c *comparison) applyOptions(msg *message.Message, whole []byte) []byte {
	if encoded, ok := c.protobuf.encodeAgain(msg); ok {
		return canonical.JSON(encoded, c.ignored...)
	}
	if len(c.ignored) > 0 {
		return canonical.JSON(whole, c.ignored...)
	}
	return whole
}

// digest hashes the type and the source of a message with one form of its payload.
func digest(msg *message.Message, payload []byte) []byte {
	eventType, source := firstSet(msg.Metadata, typeMetadata), firstSet(msg.Metadata, sourceMetadata)
	// The lengths keep two contents from looking the same.
	head := binary.BigEndian.AppendUint64(nil, uint64(len(eventType)))
	head = binary.BigEndian.AppendUint64(head, uint64(len(source)))
	hash := sha256.New()
	hash.Write(append(append(head, eventType...), source...))
	hash.Write(payload)
	return hash.Sum(nil)
}

func short(digest []byte) []byte { return digest[max(0, len(digest)-shortDigest):] }

func firstSet(metadata message.Metadata, names []string) string {
	for _, name := range names {
		if value, ok := metadata[name]; ok {
			return value
		}
	}
	return ""
}

// checkConflict returns an [ErrConflict] if a duplicate has other content than the event that was processed.
func checkConflict(msg *message.Message, received []byte, record *Record) error {
	if !isConflict(msg, received, record.Fingerprint) {
		return nil
	}
	return fmt.Errorf("%w: type, source or payload differ from what was processed at %s; give each event its own ID, "+
		"use WithIgnoredFields or WithProtobuf, or compare other content by WithFingerprint",
		ErrConflict, record.ClaimedAt.UTC().Format(time.RFC3339))
}

// isConflict reports whether two fingerprints can be compared and have no digest in common.
func isConflict(msg *message.Message, received, processed []byte) bool {
	if len(received) == 0 || len(processed) == 0 || bytes.Equal(received, processed) {
		return false
	}
	ours, theirs := shortDigests(received), shortDigests(processed)
	if ours == nil || theirs == nil {
		return received[0] == processed[0]
	}
	// Older releases hash each payload as it arrived.
	ours = append(ours, short(digest(msg, msg.Payload)))
	return !slices.ContainsFunc(ours, func(our []byte) bool {
		return slices.ContainsFunc(theirs, func(their []byte) bool { return bytes.Equal(our, their) })
	})
}

// shortDigests returns nil for a custom or unknown kind.
func shortDigests(fingerprint []byte) [][]byte {
	switch fingerprint[0] {
	case exactContent:
		return [][]byte{short(fingerprint[1:])}
	case canonicalContent:
		return slices.Collect(slices.Chunk(fingerprint[1:], shortDigest))
	}
	return nil
}
