package event

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

var errUnregisteredType = errors.New("the event type was not passed to WithProtobuf")

// Unmarshaler is the subset of a Watermill CQRS marshaler that [ProtobufTypes] needs. It mirrors
// the root package's EventUnmarshaler.
type Unmarshaler interface {
	Name(event any) string
	NameFromMessage(msg *message.Message) string
	Unmarshal(msg *message.Message, event any) error
}

// ProtobufTypes implements WithProtobuf. Protobuf encodes maps in random order, so two copies of an
// event can have different payloads. To make them comparable, ProtobufTypes decodes each payload
// and encodes it again with a deterministic function that the user supplies.
type ProtobufTypes struct {
	unmarshaler Unmarshaler

	// reencoders is keyed by event name.
	reencoders map[string]reencoder

	// err is set if the arguments to WithProtobuf were invalid.
	err error
}

// reencoder decodes a message as one particular event type, and returns the event's deterministic
// encoding.
type reencoder func(msg *message.Message) ([]byte, error)

// NewProtobufTypes returns a [ProtobufTypes] for the types of the given events. Since an option
// can't return an error, invalid arguments are reported later by [Comparison.Validate].
func NewProtobufTypes[M any](unmarshaler Unmarshaler, marshal func(M) ([]byte, error), events ...any) *ProtobufTypes {
	var reencoders map[string]reencoder
	err := fault.Guard(func() (err error) {
		reencoders, err = reencodersByName(unmarshaler, marshal, events)
		return err
	})
	return &ProtobufTypes{unmarshaler: unmarshaler, reencoders: reencoders, err: err}
}

// reencode returns the deterministic encoding of a message's payload.
func (p *ProtobufTypes) reencode(msg *message.Message) ([]byte, error) {
	var payload []byte
	err := fault.Guard(func() (err error) {
		convert, ok := p.reencoders[p.unmarshaler.NameFromMessage(msg)]
		if !ok {
			return errUnregisteredType
		}

		payload, err = convert(msg)
		return err
	})
	return payload, err
}

// reencodersByName validates the arguments to WithProtobuf, and builds a reencoder for each event's
// type.
func reencodersByName[M any](
	unmarshaler Unmarshaler,
	marshal func(M) ([]byte, error),
	events []any,
) (map[string]reencoder, error) {
	if unmarshaler == nil || marshal == nil || len(events) == 0 {
		return nil, errors.New("missing argument; pass an unmarshaler, a marshal function and at least one event type")
	}

	reencoders := make(map[string]reencoder)
	for _, event := range events {
		pointerType := reflect.TypeOf(event)
		if _, ok := event.(M); !ok || pointerType.Kind() != reflect.Pointer {
			return nil, fmt.Errorf("%T is not a protobuf message; pass a pointer such as &pb.OrderPlaced{}", event)
		}

		name := unmarshaler.Name(event)
		if reencoders[name] != nil {
			return nil, fmt.Errorf("two event types are both named %q; remove one of them", name)
		}
		reencoders[name] = newReencoder(unmarshaler, marshal, pointerType.Elem())

		// If there's only one type, it's also used for messages that have no event name.
		if len(events) == 1 {
			reencoders[""] = reencoders[name]
		}
	}
	return reencoders, nil
}

func newReencoder[M any](unmarshaler Unmarshaler, marshal func(M) ([]byte, error), eventType reflect.Type) reencoder {
	return func(msg *message.Message) ([]byte, error) {
		// reencodersByName has already checked that a pointer to eventType is an M.
		event, _ := reflect.TypeAssert[M](reflect.New(eventType))
		if err := unmarshaler.Unmarshal(msg, event); err != nil {
			return nil, err
		}
		return marshal(event)
	}
}
