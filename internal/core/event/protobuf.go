package event

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// Unmarshaler is documented in the root package.
type Unmarshaler interface {
	Name(event any) string
	NameFromMessage(msg *message.Message) string
	Unmarshal(msg *message.Message, event any) error
}

// NewProtobufTypes keeps a mistake in its arguments for [Comparison.Validate].
func NewProtobufTypes[M any](unmarshaler Unmarshaler, marshal func(M) ([]byte, error), events ...any) *ProtobufTypes {
	p := &ProtobufTypes{unmarshaler: unmarshaler, encoders: make(map[string]encoder)}
	p.err = fault.Guard(func() error {
		if unmarshaler == nil || marshal == nil || len(events) == 0 {
			return errors.New("an argument is missing; give a marshaler, a function and at least one event type")
		}
		for _, event := range events {
			if _, ok := event.(M); !ok || reflect.TypeOf(event).Kind() != reflect.Pointer {
				return fmt.Errorf("%T is not a protobuf message; give a pointer, such as &pb.OrderPlaced{}", event)
			}
			name := unmarshaler.Name(event)
			if p.encoders[name] != nil {
				return fmt.Errorf("two event types have the name %q; remove one", name)
			}
			p.encoders[name] = newEncoder(unmarshaler, marshal, reflect.TypeOf(event).Elem())
			if len(events) == 1 {
				p.encoders[""] = p.encoders[name]
			}
		}
		return nil
	})
	return p
}

// ProtobufTypes holds the arguments of WithProtobuf, or the mistake in them.
type ProtobufTypes struct {
	unmarshaler Unmarshaler
	encoders    map[string]encoder
	err         error
}

// encoder decodes a message of one type and encodes it again.
type encoder func(msg *message.Message) ([]byte, error)

func newEncoder[M any](unmarshaler Unmarshaler, marshal func(M) ([]byte, error), eventType reflect.Type) encoder {
	return func(msg *message.Message) ([]byte, error) {
		event, _ := reflect.TypeAssert[M](reflect.New(eventType))
		if err := unmarshaler.Unmarshal(msg, event); err != nil {
			return nil, err
		}
		return marshal(event)
	}
}

// encodeAgain returns the payload in its deterministic encoding. It leaves it to the handler to report a broken payload.
func (p *ProtobufTypes) encodeAgain(msg *message.Message) (payload []byte, ok bool) {
	if p == nil {
		return nil, false
	}
	err := fault.Guard(func() (err error) {
		var encode encoder
		if encode, ok = p.encoders[p.unmarshaler.NameFromMessage(msg)]; ok {
			payload, err = encode(msg)
		}
		return err
	})
	return payload, ok && err == nil
}
