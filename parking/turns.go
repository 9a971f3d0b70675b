package parking

import (
	"context"
	"sync"
	"sync/atomic"
)

// turns keeps a handler that gets one message at a time from running beside retries, because it may not be safe for that.
// A turn lasts for one attempt. A message that is held for a full lot would otherwise stop the retries that make room.
type turns struct {
	running chan struct{}
	// fromBroker counts the broker's messages that have a turn or wait for one.
	fromBroker atomic.Int64
	// parallel is closed by setParallel, once the subscriber is known to deliver several messages at once.
	parallel    chan struct{}
	setParallel func()
}

func newTurns() *turns {
	t := &turns{running: make(chan struct{}, 1), parallel: make(chan struct{})}
	t.setParallel = sync.OnceFunc(func() { close(t.parallel) })
	return t
}

// take waits for a turn. The caller must call done, even after an error.
func (t *turns) take(ctx context.Context, isRetry bool) (done func(), err error) {
	leave := func() {}
	if !isRetry {
		leave = func() { t.fromBroker.Add(-1) }
		if t.fromBroker.Add(1) > 1 {
			t.setParallel()
		}
	}
	select {
	case t.running <- struct{}{}:
		return func() { leave(); <-t.running }, nil
	case <-t.parallel:
		return leave, nil
	case <-ctx.Done():
		return leave, ctx.Err()
	}
}
