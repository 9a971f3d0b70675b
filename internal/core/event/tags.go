package event

import (
	"bytes"
	"crypto/sha256"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
)

// A tag records one header in a fingerprint: a byte that says which header it is, and a hash of the
// value. These headers can't be part of the digests, because a copy of an event may gain or lose
// one on its way, for example in a dead-letter queue or with another marshaler.
const (
	tagSize = 5

	// maxTags is how many tags fit after two short digests. Together they're shorter than a digest,
	// so releases that don't know about tags never find a match in them.
	maxTags = 3
)

// republishedTag is the first byte of the tag for [republishedMetadata].
const republishedTag = 0

// typeHeaders lists the headers in which producers put an event's type, as [normalizeName] spells
// them. A tag's first byte is its header's position, counting from 1, so only append to this list.
var typeHeaders = []string{
	"eventtype", // Also Debezium's outbox router, Eventuate and Google Cloud.
	"type",      // AMQP's property, and Symfony.
	"typeid",    // Spring.
	"nservicebusenclosedmessagetypes",
	"mtmessagetype", // MassTransit.
	"messagetype",   // Wolverine, KafkaFlow and Silverback.
	"eventname",
	"messagename",
	"msgtype",
	"rbs2msgtype", // Rebus.
	"capmsgname",  // CAP.
	"axonmessagetype",
	"jmstype",
	"javatype",   // Spring Cloud AWS.
	"detailtype", // EventBridge.
	"payloadtype",
	"commandtype",
	"event",
}

// tag is an array so that it can be compared.
type tag [tagSize]byte

func newTag(header byte, value string) tag {
	hash := sha256.Sum256([]byte(value))

	t := tag{header}
	copy(t[1:], hash[:])
	return t
}

// encodeTags returns the tags for msg's headers, or nil if it has none of them.
func encodeTags(msg *message.Message) []byte {
	var tags []tag
	var buffer [maxNameLength]byte
	for name, value := range msg.Metadata {
		if value == "" {
			continue
		}
		if name == republishedMetadata {
			tags = append(tags, newTag(republishedTag, value))
		}

		normalized := normalizeName(buffer[:0], name)
		for i, header := range typeHeaders {
			if header == string(normalized) {
				tags = append(tags, newTag(byte(i+1), value))
			}
		}
	}

	slices.SortFunc(tags, func(a, b tag) int { return bytes.Compare(a[:], b[:]) })
	tags = slices.Compact(tags)

	var encoded []byte
	for _, t := range tags[:min(len(tags), maxTags)] {
		encoded = append(encoded, t[:]...)
	}
	return encoded
}

func decodeTags(encoded []byte) []tag {
	var tags []tag
	for ; len(encoded) >= tagSize; encoded = encoded[tagSize:] {
		tags = append(tags, tag(encoded))
	}
	return tags
}

// typesDiffer reports whether a type header that both messages have differs between them.
func typesDiffer(received, stored []tag) bool {
	for _, t := range received {
		isShared := slices.ContainsFunc(stored, func(other tag) bool { return other[0] == t[0] })
		if t[0] != republishedTag && isShared && !slices.Contains(stored, t) {
			return true
		}
	}
	return false
}
