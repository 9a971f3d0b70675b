package parking

import (
	"context"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// This file has all that the package knows of Watermill's subscribers. It imports none, so that a service compiles only its own.

// These are the values of the context keys of watermill-kafka, whose type is not exported.
const (
	kafkaPartition = iota + 1
	kafkaOffset
	kafkaTimestamp
	kafkaRecordKey
)

// kafkaRecordOf returns nil if the message is not from Kafka.
func kafkaRecordOf(ctx context.Context) *parked.KafkaRecord {
	keyType := inbound.KafkaKeyType(ctx)
	if keyType == nil {
		return nil
	}
	value := func(key int) any { return ctx.Value(reflect.ValueOf(key).Convert(keyType).Interface()) }
	partition, _ := value(kafkaPartition).(int32)
	offset, _ := value(kafkaOffset).(int64)
	timestamp, _ := value(kafkaTimestamp).(time.Time)
	key, ok := value(kafkaRecordKey).([]byte)
	if !ok {
		return nil
	}
	return &parked.KafkaRecord{Partition: partition, Offset: offset, Timestamp: timestamp.UnixMilli(), Key: key}
}

func belongsTo(keyType reflect.Type, adapter string) bool {
	return keyType != nil && strings.HasPrefix(keyType.PkgPath(), "github.com/ThreeDotsLabs/"+adapter+"/")
}

// orderOf returns the key that the record is parked with. Kafka keeps records without one in the order of their partition.
func orderOf(r *parked.KafkaRecord) string {
	if len(r.Key) == 0 {
		return fmt.Sprint("partition ", r.Partition)
	}
	return string(r.Key)
}

// retryContext stands in for the context that the subscriber gave to a message.
type retryContext struct {
	context.Context //nolint:containedctx // It is a context itself.
	record          *parked.KafkaRecord
	log             *sparseLog
}

// Value implements context.Context.
func (c retryContext) Value(key any) any {
	if c.record != nil && inbound.IsKafkaKey(reflect.TypeOf(key)) {
		switch reflect.ValueOf(key).Int() {
		case kafkaPartition:
			return c.record.Partition
		case kafkaOffset:
			return c.record.Offset
		case kafkaTimestamp:
			return time.UnixMilli(c.record.Timestamp)
		case kafkaRecordKey:
			return c.record.Key
		}
	}
	if belongsTo(reflect.TypeOf(key), "watermill-sql") {
		c.log.error(logs.Mistake(logs.RetryWithoutTx, "parking: a retry has no transaction of watermill-sql; use the store's DB() or idempotency.TxFromContext"), nil)
	}
	return c.Context.Value(key)
}
