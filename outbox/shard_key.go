package outbox

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// shardKeyContextKey is the context key for an explicit shard key. OnShard sets it and shardKeyFrom
// reads it. It can't be an argument because Watermill fixes the signature of Publish.
type shardKeyContextKey struct{}

// OnShard adds a shard key to a context from [InTx]. You need it only when you publish from outside
// a handler in a sharded Vitess keyspace, since messages published by a handler use the event's
// shard key. Pass the value that your transaction's rows are sharded by.
//
// Each message is stored on the same shard as its transaction, and a Vitess sequence keeps messages
// in order, even across a shard split. Publishing needs that shard and the sequence to be
// available. Forwarding pauses while any shard is down.
func OnShard(ctx context.Context, key string) context.Context {
	return context.WithValue(ctx, shardKeyContextKey{}, key)
}

// shardKeyFrom returns the shard key set by OnShard, or else that of the event being handled.
func shardKeyFrom(ctx context.Context) (string, bool) {
	if key, ok := ctx.Value(shardKeyContextKey{}).(string); ok {
		return key, true
	}

	// Outside a handler, the event ID is empty and so has no shard key.
	event, _ := idempotency.KeyFromContext(ctx)
	return tables.ShardKeyOf(event.EventID)
}
