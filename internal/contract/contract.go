// Package contract has all that this module and the modules kafkamessage, amqpmessage and otel agree on.
//
// They do not import this package, so that a service can combine any versions of them. So each module repeats what it needs in
// its file contract.go, under the same names. The types are aliases of unnamed types, which are identical in all modules.
//
// Never change a declaration, because the other side would silently find nothing. Add a new key instead.
package contract

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
)

// A subscriber answers these keys in the context of a message.
type (
	// SlotKey finds a [SlotFunc].
	SlotKey = struct{ IdempotencySlot bool }
	// BatchSlotKey finds the [SlotFunc] for batches, if the subscriber distinguishes their loans from those of package shards.
	BatchSlotKey = struct{ IdempotencyBatchSlot bool }
	// LineKey finds an [OrderedLine].
	LineKey = struct{ IdempotencyLine bool }
	// KeepKey finds a [KeepFunc].
	KeepKey = struct{ IdempotencyKeep bool }
	// LostKey finds a [LostFunc].
	LostKey = struct{ IdempotencyLost bool }
	// OrderKey finds the ordering key as a string, so that the message is parked with the same one.
	OrderKey = struct{ IdempotencyOrder bool }
	// KafkaKey finds one context key of watermill-kafka, from which package parking derives the others.
	KafkaKey = struct{ IdempotencyKafka bool }
)

// PositionKey finds a map[string]string in the context of a message. The middleware adds it to the metadata of a message that fails.
// A dead letter then keeps the key and the position of its record.
const PositionKey = "idempotency.position"

// CapacityKey finds a [CapacityFunc], which package parking puts into the context of Subscribe.
type CapacityKey = struct{ IdempotencyCapacity bool }

// MistakeKey finds a [MistakeFunc], which the middleware puts into the context of Subscribe.
type MistakeKey = struct{ IdempotencyMistake bool }

// CompetesKey finds true in the context of Subscribe if the middleware has logged that the subscription competes with another one.
type CompetesKey = struct{ IdempotencyCompetes bool }

// TraceKey finds a [TraceFunc], which package otel puts into the context of a message.
type TraceKey = struct{ IdempotencyTrace bool }

// The keys find these functions.
type (
	// TraceFunc returns the metadata with the trace of ctx, for the outbox to store. It does not change the map that it gets.
	TraceFunc = func(ctx context.Context, metadata message.Metadata) message.Metadata
	// SlotFunc lends the place of a message among those that its subscriber delivers at once. With false, the subscriber gives the slot to
	// another message. With true, the function waits until the message has a slot or is recalled.
	SlotFunc = func(isNeeded bool)
	// KeepFunc precedes the nack of a healthy message, so that a subscriber that drops nacked messages keeps this one.
	KeepFunc = func()
	// LostFunc reports whether the subscriber has lost the partition or channel of a message. The middleware then does not start the handler.
	LostFunc = func() bool
	// CapacityFunc is called by a subscriber that delivers n messages at once. Subscriptions with equal owners share those with their
	// retries.
	CapacityFunc = func(owner message.Subscriber, n int)
	// MistakeFunc notes the label of a mistake in the wiring for the metrics. It ignores all from a semicolon on, and returns its argument.
	MistakeFunc = func(line string) string
)

// OrderedLine is a subscriber's queue of the messages with one ordering key, as one delivery sees it.
type OrderedLine = interface {
	// Invite lets the subscriber deliver the next message before this one is acked. It does nothing unless msg is the subscriber's own.
	Invite(msg *message.Message, token any)
	// Token returns what the previous message has passed to Invite. It returns nil only if all earlier messages are finished.
	Token() any
	// Postpone says that the following nack is not a failure. The subscriber delivers the message again in order, without the broker.
	Postpone()
	// Length returns how many messages of the ordering key the subscriber has.
	Length() int
}

// Revocation is the cause with which a message's context ends if another consumer owns the message now. The middleware then ends the
// handler's context, which outlasts the ack deadlines of other brokers.
type Revocation = interface{ Revoked() bool }
