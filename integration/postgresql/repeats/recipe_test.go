package repeats

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/apipb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
)

// The options are those that the doc comment of WithProtobuf recommends.
func TestProtobufRecipe(t *testing.T) {
	t.Parallel()
	effects := 0
	handle := newHandler(t, idempotencytest.NewMemStore(), &effects, options{
		idempotency.WithProtobuf(marshaler, protojson.MarshalOptions{UseProtoNames: true}.Marshal, &apipb.Method{}),
		idempotency.WithIgnoredFields("request_type_url"),
	})
	// The event has a field that the producer renews, and a map inside an Any. Joined encodings are one map in that order.
	deliver := func(renewed int, keys ...string) error {
		labels := &anypb.Any{TypeUrl: "type.googleapis.com/google.protobuf.Struct"}
		for _, key := range keys {
			entry, err := proto.Marshal(&structpb.Struct{Fields: map[string]*structpb.Value{key: structpb.NewBoolValue(true)}})
			require.NoError(t, err)
			labels.Value = append(labels.Value, entry...)
		}
		msg, err := marshaler.Marshal(&apipb.Method{RequestTypeUrl: fmt.Sprint(renewed), Options: []*typepb.Option{{Value: labels}}})
		require.NoError(t, err)
		msg.UUID = "1"
		_, err = handle(msg)
		return err
	}

	require.NoError(t, deliver(1, "a", "b"))
	require.NoError(t, deliver(2, "b", "a"))
	require.ErrorIs(t, deliver(1, "a", "c"), idempotency.ErrConflict)
	require.Equal(t, 1, effects)
}
