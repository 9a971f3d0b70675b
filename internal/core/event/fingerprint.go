package event

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/canonical"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// Comparison decides whether two messages with one event ID have the same content.
type Comparison struct {
	Custom   *func(msg *message.Message) ([]byte, error)
	Ignored  []string
	Protobuf *ProtobufTypes
}

// The first byte of a fingerprint is its kind. Each release accepts any content for a kind that it does not know.
const (
	// exactContent is followed by the digest of the payload as it arrived.
	exactContent = 1
	// customContent is followed by the hash of what the function of WithFingerprint returned.
	customContent = 2
	// canonicalContent is followed by the short digest of the canonical payload, which no option affects. If options change that
	// payload, the short digest of their result comes last. For a structured CloudEvent, that is the digest of its binary mode.
	canonicalContent = 3
	// contentInID is followed by nothing, because the event ID covers the content.
	contentInID = 4
)

// shortDigest is how many of a digest's last bytes are compared. Two must fit into the 64 bytes that storetest asks of a store.
const shortDigest = 24

// By default, type, source and payload are the content. Brokers, retries and replays change the UUID, the topic and other
// metadata. Watermill's CQRS marshalers put the type into "name".
var (
	typeMetadata   = append(cloudEventSpellings("type"), "name")
	sourceMetadata = cloudEventSpellings("source")
	// The subject counts only if a CloudEvent was processed in structured mode. Claims of the binary mode have never had it.
	subjectMetadata = cloudEventSpellings("subject")
)

// Validate reports all mistakes at once.
func (c *Comparison) Validate() error {
	var errs []error
	if c.Custom != nil && (len(c.Ignored) > 0 || c.Protobuf != nil) {
		errs = append(errs, errors.New("WithIgnoredFields and WithProtobuf have no effect with WithFingerprint; remove it or them"))
	}
	if slices.Contains(c.Ignored, "") {
		errs = append(errs, errors.New(`WithIgnoredFields: a path is empty; name a field, such as "sent_at"`))
	}
	if c.Protobuf != nil && c.Protobuf.err != nil {
		errs = append(errs, fmt.Errorf("WithProtobuf: %w", c.Protobuf.err))
	}
	return errors.Join(errs...)
}

// Fingerprint returns the fingerprint of a message, or nil if none is wanted. Even with an error, it returns a fingerprint.
func (c *Comparison) Fingerprint(msg *message.Message) ([]byte, error) {
	if c.Custom != nil {
		return c.customFingerprint(msg)
	}
	whole, release := canonical.Borrow(msg.Payload)
	defer release()
	relevant := c.applyOptions(msg, whole)
	switch plain, isStructured := toBinaryMode(msg, relevant); {
	case isStructured:
		return slices.Concat([]byte{canonicalContent}, short(digest(msg, whole)), short(withSubject(plain, digest(plain, plain.Payload)))), nil
	case !bytes.Equal(relevant, whole):
		return slices.Concat([]byte{canonicalContent}, short(digest(msg, whole)), short(digest(msg, relevant))), nil
	case !bytes.Equal(whole, msg.Payload):
		return append([]byte{canonicalContent}, short(digest(msg, whole))...), nil
	}
	// Older releases know this kind, so they find conflicts with it.
	return append([]byte{exactContent}, digest(msg, whole)...), nil
}

func (c *Comparison) customFingerprint(msg *message.Message) ([]byte, error) {
	if *c.Custom == nil {
		return nil, nil
	}
	var content []byte
	err := fault.Guard(func() (err error) {
		content, err = (*c.Custom)(msg)
		return err
	})
	if err != nil {
		// A discard copies this into a claim. Without a fingerprint, that claim would hide a correction as a duplicate.
		return append([]byte{customContent}, digest(msg, msg.Payload)...), fmt.Errorf("idempotency: the function of WithFingerprint failed: %w", err)
	}
	hash := sha256.Sum256(content)
	return append([]byte{customContent}, hash[:]...), nil
}

func (c *Comparison) applyOptions(msg *message.Message, whole []byte) []byte {
	if encoded, ok := c.Protobuf.encodeAgain(msg); ok {
		return canonical.JSON(encoded, c.Ignored...)
	}
	if len(c.Ignored) > 0 {
		return canonical.JSON(whole, c.Ignored...)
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

// withSubject adds the subject of a CloudEvent in binary mode to its digest.
func withSubject(msg *message.Message, digest []byte) []byte {
	subject := firstSet(msg.Metadata, subjectMetadata)
	if subject == "" {
		return digest
	}
	hash := sha256.Sum256(slices.Concat(digest, []byte(subject)))
	return hash[:]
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

// CheckConflict returns an [fault.ErrConflict] if a duplicate has other content than the event that was processed.
func (c *Comparison) CheckConflict(msg *message.Message, received []byte, record *Record) error {
	if !c.isConflict(msg, received, record.Fingerprint) {
		return nil
	}
	if strings.HasPrefix(record.Topic, DiscardedPrefix) {
		return fault.ErrConflictWithDiscarded
	}
	return fmt.Errorf("%w: type, source or payload differ from what was processed at %s; give each event its own ID, "+
		"use WithIgnoredFields or WithProtobuf, or compare other content by WithFingerprint",
		fault.ErrConflict, record.ClaimedAt.UTC().Format(time.RFC3339))
}

// isConflict reports whether two fingerprints can be compared and have no digest in common.
func (c *Comparison) isConflict(msg *message.Message, received, processed []byte) bool {
	if len(received) == 0 || len(processed) == 0 || bytes.Equal(received, processed) {
		return false
	}
	ours, theirs := shortDigests(received), shortDigests(processed)
	if ours == nil || theirs == nil {
		return received[0] == processed[0]
	}
	// Older releases hash each payload as it arrived.
	ours = append(ours, short(digest(msg, msg.Payload)))
	isTheirs := func(our []byte) bool {
		return slices.ContainsFunc(theirs, func(their []byte) bool { return bytes.Equal(short(our), their) })
	}
	return !slices.ContainsFunc(ours, isTheirs) && !slices.ContainsFunc(c.cloudEventDigests(msg), isTheirs)
}

// cloudEventDigests returns what the claim of a CloudEvent has if the event came in the other mode, or to an older release.
func (c *Comparison) cloudEventDigests(msg *message.Message) [][]byte {
	relevant := c.applyOptions(msg, canonical.JSON(msg.Payload))
	if plain, isStructured := toBinaryMode(msg, relevant); isStructured {
		return [][]byte{digest(plain, plain.Payload), digest(msg, relevant)}
	}
	return [][]byte{withSubject(msg, digest(msg, relevant))}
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
