package parking

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// lookout finds parked events that no subscriber serves, as after a change of its name. The subscriptions of a [Lot] share it.
type lookout struct {
	log *sparseLog

	mu   sync.Mutex
	last time.Time
}

// look logs such events, unless another subscription has just looked.
func (l *lookout) look(ctx context.Context, table parked.Table) error {
	if !l.mu.TryLock() {
		return nil
	}
	defer l.mu.Unlock()
	if time.Since(l.last) < parked.ServeTimeout {
		return nil
	}
	l.last = time.Now()
	stats, err := table.Stats(ctx)
	for _, s := range stats {
		if s.Events > 0 && !s.IsServed {
			l.log.error(fmt.Sprintf("parking: no subscriber serves %q; start one with that name, or discard its events", s.Name),
				fmt.Errorf("parked events: %d", s.Events))
		}
	}
	return err
}
