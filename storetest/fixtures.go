package storetest

import (
	"bytes"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// These are values for the olderThan parameters of [idempotency.Operator]. Everything a test
// creates is older than anyAge, and nothing is older than unreachedAge.
const (
	anyAge       = -time.Hour
	unreachedAge = time.Hour
)

const (
	// maxFingerprintSize is the size in bytes of the longest fingerprint that a store must support.
	maxFingerprintSize = 64

	// idNumberWidth is the number of digits that [numberedIDs] appends to its prefix.
	idNumberWidth = 4
)

// sampleEffect is what a test passes to [Backend.Write] when the value doesn't matter.
const sampleEffect = "label"

// confusableIDs lists distinct event IDs that a store might mangle or treat as equal.
var confusableIDs = []string{
	// These collide under trimming, numeric conversion or a collation that isn't binary.
	"a1", "A1", "a1 ", " a1", "a1\t", "a1\n", "á1", "a\u03011", "ａ1",
	"01", "1", "1.0", "1e0", "+1",
	"ß", "ss", "ı", "i", "I",

	// These need care when they're quoted or encoded.
	"'", "''", `"`, `\`, `\\`, "%", "_", "$1", "?", "--", "/*",
	"😀", "\u200b", "\ufeff", "null", "NULL", "<&>",

	// These are at or just under the length limit.
	strings.Repeat("x", idempotency.MaxEventIDLength),
	strings.Repeat("x", idempotency.MaxEventIDLength-1),
	strings.Repeat("é", idempotency.MaxEventIDLength/2),
}

// claimOf returns a claim by the "shipping" subscriber, which most tests use.
func claimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{SubscriberID: "shipping", EventID: eventID, Topic: "orders"}
}

// billingClaimOf returns a claim by the "billing" subscriber, for tests that need a second one.
func billingClaimOf(eventID string) idempotency.Claim {
	return idempotency.Claim{SubscriberID: "billing", EventID: eventID, Topic: "orders"}
}

// batchOf returns a claim by the "shipping" subscriber for each event ID.
func batchOf(eventIDs ...string) []idempotency.Claim {
	batch := make([]idempotency.Claim, len(eventIDs))
	for i, id := range eventIDs {
		batch[i] = claimOf(id)
	}
	return batch
}

func idsOf(batch []idempotency.Claim) []string {
	ids := make([]string, len(batch))
	for i, claim := range batch {
		ids[i] = claim.EventID
	}
	return ids
}

// numberedIDs returns n IDs in ascending order, each made of the prefix and a zero-padded number.
func numberedIDs(prefix string, n int) []string {
	ids := make([]string, n)
	for i := range ids {
		ids[i] = fmt.Sprintf("%s%0*d", prefix, idNumberWidth, i)
	}
	return ids
}

func longestFingerprint() []byte {
	return bytes.Repeat([]byte("f"), maxFingerprintSize)
}

func newMessage(uuid string, payload []byte, metadata message.Metadata) *message.Message {
	msg := message.NewMessage(uuid, payload)
	msg.Metadata = metadata
	return msg
}

// newMessages returns n distinct messages, which are the same on every call.
func newMessages(n int) []*message.Message {
	messages := make([]*message.Message, n)
	for i := range messages {
		messages[i] = newMessage(fmt.Sprint(i), []byte("payload"), message.Metadata{"number": fmt.Sprint(i)})
	}
	return messages
}
