package idempotency

import (
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"
)

// shardedStore is a [Store] whose event IDs name their shard. No shard sees the claims of another, so copies with different shard keys
// are different events. If they had one [Key], publishing the messages of one would delete those of the other.
type shardedStore interface {
	ShardSuffix(msg *message.Message) (string, error)
}

// storedID returns the event ID as the store keeps it, and as the function of [WithKey] returned it.
func (m *Middleware) storedID(msg *message.Message) (stored, plain string, err error) {
	plain, err = eventID(m.key, msg)
	if err != nil || m.sharded == nil {
		return plain, plain, err
	}
	var suffix string
	err = guard(func() (err error) {
		suffix, err = m.sharded.ShardSuffix(msg)
		return err
	})
	if err != nil {
		// A refused event gets an empty shard key, so that no part of its ID is taken for one.
		return plain + "@", plain, fmt.Errorf("%w: %w", ErrShardKey, err)
	}
	return plain + suffix, plain, nil
}
