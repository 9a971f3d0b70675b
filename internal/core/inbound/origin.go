package inbound

import (
	"context"
	"reflect"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// These are the values of two context keys of watermill-kafka, whose type is not exported.
const kafkaPartition, kafkaRecordKey = 1, 4

// Origin reads where the messages of one subscription come from. Its context keys are nil unless the broker is Kafka.
type Origin struct{ partition, recordKey any }

// OriginOf takes the context of any message of the subscription. It uses reflection, so keep the result.
func OriginOf(ctx context.Context) Origin {
	keyType := KafkaKeyType(ctx)
	if keyType == nil {
		return Origin{}
	}
	return Origin{reflect.ValueOf(kafkaPartition).Convert(keyType).Interface(), reflect.ValueOf(kafkaRecordKey).Convert(keyType).Interface()}
}

// Partition returns 0 if the broker has no partitions.
func (o Origin) Partition(ctx context.Context) (partition int32) {
	if o.partition != nil {
		partition, _ = ctx.Value(o.partition).(int32)
	}
	return partition
}

// OrderingKey returns "" if the message has none.
func (o Origin) OrderingKey(ctx context.Context) string {
	if o.recordKey != nil {
		key, _ := ctx.Value(o.recordKey).([]byte)
		return string(key)
	}
	key, _ := ctx.Value(contract.OrderKey{}).(string)
	return key
}

// HasSuccessor reports whether the subscriber holds a further message with the same ordering key.
func HasSuccessor(ctx context.Context) bool {
	line, ok := ctx.Value(contract.LineKey{}).(contract.OrderedLine)
	return ok && line.Length() > 1
}

// KafkaKeyType returns the type of watermill-kafka's context keys, or nil. Its own subscriber shows them only to context.WithValue.
func KafkaKeyType(ctx context.Context) reflect.Type {
	if keyType := reflect.TypeOf(ctx.Value(contract.KafkaKey{})); IsKafkaKey(keyType) {
		return keyType
	}
	current := reflect.ValueOf(ctx)
	for range limits.MaxWrappers {
		if current = reflect.Indirect(current); current.Kind() != reflect.Struct || current.NumField() == 0 {
			break
		}
		if current.Type().String() == "context.valueCtx" {
			if key := current.FieldByName("key"); key.Kind() == reflect.Interface && IsKafkaKey(key.Elem().Type()) {
				return key.Elem().Type()
			}
		}
		// The first field of a context leads to its parent.
		if current = current.Field(0); current.Kind() == reflect.Interface {
			current = current.Elem()
		}
	}
	return nil
}

// IsKafkaKey reports whether this is the type of watermill-kafka's context keys.
func IsKafkaKey(keyType reflect.Type) bool {
	return keyType != nil && keyType.Kind() == reflect.Int && strings.HasPrefix(keyType.PkgPath(), "github.com/ThreeDotsLabs/watermill-kafka/")
}
