package progress

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
)

// Outages logs one line when messages begin to wait for something, and one when that is over. It is not over when the broker
// gets the last message back.
type Outages struct {
	Logger watermill.LoggerAdapter
	// Holds has the single events that wait.
	Holds Holds

	mu   sync.Mutex
	open map[fault.Reason]*outage
	// isAnyOpen saves healthy messages the lock.
	isAnyOpen atomic.Bool
}

type outage struct {
	since          time.Time
	waiting, total int
}

// Enter counts a waiting message.
func (o *Outages) Enter(reason fault.Reason, err error, fields watermill.LogFields) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.open == nil {
		o.open = make(map[fault.Reason]*outage)
	}
	if o.open[reason] == nil {
		o.open[reason] = &outage{since: time.Now()}
		o.isAnyOpen.Store(true)
		o.Logger.Error("idempotency: messages wait for "+string(reason), err, fields)
	}
	o.open[reason].waiting++
	o.open[reason].total++
}

// Leave undoes [Outages.Enter].
func (o *Outages) Leave(reason fault.Reason) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.open[reason].waiting--
}

// CloseRecovered ends each outage that has no waiting messages. A publish ends only that of the publisher, and a processed event
// only the others.
func (o *Outages) CloseRecovered(isPublished bool) {
	if !o.isAnyOpen.Load() {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for reason, last := range o.open {
		if last.waiting == 0 && isPublished == (reason == fault.APublisher) {
			delete(o.open, reason)
			o.Logger.Info("idempotency: no message waits for "+string(reason)+" any more", watermill.LogFields{"after": time.Since(last.since).Round(time.Second), "messages": last.total})
		}
	}
	o.isAnyOpen.Store(len(o.open) > 0)
}
