package shards

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

// maxSilence is how long a shard may take to open, to list or to delete messages. Background jobs would wait for ten minutes.
const maxSilence = 30 * time.Second

// member is a shard that may not be open yet, with what the store knows of its health.
type member struct {
	name  string
	shard atomic.Pointer[Shard]
	open  func(ctx context.Context, name string) (Shard, error)
	// opening has an element while open runs.
	opening chan struct{}

	// isTroubled reports whether the last claim has failed or is slow.
	isTroubled atomic.Bool
	// silentAt is when the shard last kept the answers of the others waiting.
	silentAt atomic.Pointer[time.Time]
}

// get returns the shard, and opens it if necessary.
func (m *member) get(ctx context.Context) (Shard, error) {
	if shard := m.shard.Load(); shard != nil {
		return *shard, nil
	}
	ctx, cancel := context.WithTimeout(ctx, maxSilence)
	defer cancel()
	select {
	case m.opening <- struct{}{}:
		defer func() { <-m.opening }()
	case <-ctx.Done():
		return nil, fmt.Errorf("open: %w", ctx.Err())
	}
	if shard := m.shard.Load(); shard != nil {
		return *shard, nil
	}
	shard, err := m.open(ctx, m.name)
	if err != nil {
		return nil, fmt.Errorf("open: %w", err)
	}
	if shard == nil {
		return nil, errors.New("open returned nil; return a store or an error")
	}
	m.shard.Store(&shard)
	return shard, nil
}

// named adds the shard's name to an error, unless that is nil.
func (m *member) named(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("shard %q: %w", m.name, err)
}
