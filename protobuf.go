package idempotency

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"
)

// EventUnmarshaler is the part of Watermill's CQRS marshalers that [WithProtobuf] needs.
type EventUnmarshaler interface {
	Name(event any) string
	NameFromMessage(msg *message.Message) string
	Unmarshal(msg *message.Message, event any) error
}

// WithProtobuf compares events of the given types by value. Protobuf writes maps in a random order, so by default the repeat of
// an event with a map looks like a conflict. The order of a repeated field is content, and only the type shows which is which.
//
//	idempotency.WithProtobuf(cqrs.ProtoMarshaler{}, proto.MarshalOptions{Deterministic: true}.Marshal, &pb.OrderPlaced{}, &pb.OrderPaid{})
//
// The middleware decodes a message as the type that its name says, and compares what marshal makes of it. If you give only one
// type, messages without a name count as that type. Other messages, and those that cannot be decoded, are compared as by default.
//
// To use [WithIgnoredFields] on these events, give protojson.Marshal. It drops the fields that your types do not know.
// You can add this option or change its types at any time.
func WithProtobuf[M any](unmarshaler EventUnmarshaler, marshal func(M) ([]byte, error), events ...any) Option {
	p := &protobufTypes{unmarshaler: unmarshaler, encoders: make(map[string]encoder)}
	p.err = guard(func() error {
		if unmarshaler == nil || marshal == nil || len(events) == 0 {
			return errors.New("an argument is missing; give a marshaler, a function and at least one event")
		}
		for _, event := range events {
			if _, ok := event.(M); !ok || reflect.TypeOf(event).Kind() != reflect.Pointer {
				return fmt.Errorf("%T is not a protobuf message; give a pointer, such as &pb.OrderPlaced{}", event)
			}
			name := unmarshaler.Name(event)
			if p.encoders[name] != nil {
				return fmt.Errorf("two events have the name %q; remove one", name)
			}
			p.encoders[name] = newEncoder(unmarshaler, marshal, reflect.TypeOf(event).Elem())
			if len(events) == 1 {
				p.encoders[""] = p.encoders[name]
			}
		}
		return nil
	})
	return func(c *config) { c.comparison.protobuf = p }
}

// protobufTypes holds the arguments of [WithProtobuf], or the mistake in them.
type protobufTypes struct {
	unmarshaler EventUnmarshaler
	encoders    map[string]encoder
	err         error
}

// encoder decodes a message of one type and encodes it again.
type encoder func(msg *message.Message) ([]byte, error)

func newEncoder[M any](unmarshaler EventUnmarshaler, marshal func(M) ([]byte, error), eventType reflect.Type) encoder {
	return func(msg *message.Message) ([]byte, error) {
		event, _ := reflect.TypeAssert[M](reflect.New(eventType))
		if err := unmarshaler.Unmarshal(msg, event); err != nil {
			return nil, err
		}
		return marshal(event)
	}
}

// encodeAgain returns the payload in its deterministic encoding. It leaves it to the handler to report a broken payload.
func (p *protobufTypes) encodeAgain(msg *message.Message) (payload []byte, ok bool) {
	if p == nil {
		return nil, false
	}
	err := guard(func() (err error) {
		var encode encoder
		if encode, ok = p.encoders[p.unmarshaler.NameFromMessage(msg)]; ok {
			payload, err = encode(msg)
		}
		return err
	})
	return payload, ok && err == nil
}
