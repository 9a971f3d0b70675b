package inbound

import (
	"context"
	"reflect"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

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
