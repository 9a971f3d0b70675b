package event

import (
	"bytes"
	"crypto/sha256"
	"regexp"
	"slices"
	"strings"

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

// withoutAssemblyFlag is set in a tag's first byte if the hash leaves out the value's .NET
// assemblies. Releases that hash the whole value then take it for a header that the message lacks,
// rather than for another type.
const withoutAssemblyFlag = 0x80

// dotNetAssembly matches what follows a type's name in "Shop.Placed, Shop.Messages, Version=1.4.0.0,
// Culture=neutral". The version changes with each build. A list of types or a generic type has
// several matches.
var dotNetAssembly = regexp.MustCompile(`, *[^,;\[\]]+, *Version=\d+(?:\.\d+)+(?:, *\w+=[\w.-]*)*`)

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
	"javatype", // Spring Cloud AWS.
	"detailtype",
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

// typeTag returns the tag for a metadata entry, or false if the entry doesn't hold the event's type.
func typeTag(name, value string) (tag, bool) {
	var buffer [maxNameLength]byte
	normalized := normalizeName(buffer[:0], name)

	i := slices.IndexFunc(typeHeaders, func(header string) bool { return header == string(normalized) })
	if i < 0 || value == "" {
		return tag{}, false
	}
	header := byte(i + 1) //nolint:gosec // The list is short.

	if strings.Contains(value, "Version=") {
		if names := dotNetAssembly.ReplaceAllLiteralString(value, ""); names != value {
			return newTag(header|withoutAssemblyFlag, names), true
		}
	}
	return newTag(header, value), true
}

// encodeTags returns the tags for msg's headers, or nil if it has none of them.
func encodeTags(msg *message.Message) []byte {
	var tags []tag
	for name, value := range msg.Metadata {
		if name == republishedMetadata && value != "" {
			tags = append(tags, newTag(republishedTag, value))
		}
		if t, ok := typeTag(name, value); ok {
			tags = append(tags, t)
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

// differingTypeHeader returns the name of a type header that msg shares with the stored tags, but
// with another type. If there are several, it picks the name that sorts first.
func differingTypeHeader(msg *message.Message, stored []tag) (found string) {
	for name, value := range msg.Metadata {
		t, ok := typeTag(name, value)
		if ok && t.differsFrom(stored) && (found == "" || name < found) {
			found = name
		}
	}
	return found
}

// differsFrom reports whether the stored tags show that t's header had another type.
//
// If only t leaves out assemblies, the stored hash may cover the same type from another build, so
// it proves nothing.
func (t tag) differsFrom(stored []tag) bool {
	isShared := false
	for _, other := range stored {
		if other[0] != t[0] && other[0] != t[0]|withoutAssemblyFlag {
			continue
		}
		if bytes.Equal(other[1:], t[1:]) {
			return false
		}
		isShared = true
	}
	return isShared
}
