// Package suspects names the events that may have killed the last process, before their handlers run again. A process cannot log its
// own death, and a line for each event would cost too much.
//
// An event that kills the process is never acked, so it comes first after the restart, perhaps behind duplicates. Duplicates do not reach
// the handler, so each handler names only the first event that it runs. A parked event is named if its last retry never ended.
//
// If a handler gets several events at once, the first one may be innocent. A person then lets events run one by one, and each is named.
package suspects

import (
	"context"
	"sync"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Prefix begins each log line, so that one search finds them all. Healthy starts have such lines, so they must not sound like an alarm.
const Prefix = "idempotency: handler starts "

// Log follows the deliveries of one middleware. It is safe for concurrent use.
type Log struct {
	logger watermill.LoggerAdapter
	// namesAll logs each run of a handler, whether its event is a suspect or not.
	namesAll bool

	mu      sync.Mutex
	started map[subscription]bool
	// retries has the parked events that are being retried. The value is true for a suspect that no line has named yet.
	retries map[event.Key]bool
}

type subscription struct{ subscriberID, topic string }

// New returns the log of a process that has just started.
func New(logger watermill.LoggerAdapter, namesAll bool) *Log {
	return &Log{logger: logger, namesAll: namesAll, started: make(map[subscription]bool), retries: make(map[event.Key]bool)}
}

// Arrived notes the retry of a parked event, which must not take the place of the broker's first event.
func (l *Log) Arrived(ctx context.Context, info event.Info) {
	if ticket, ok := ctx.Value(parked.HooksKey{}).(parked.Hooks); ok && ticket.Retry() != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.retries[info.Key] = ticket.Retry().Abandoned > 0
	}
}

// Starting must be called before a handler runs. A batch is named as a whole, because any of its events may be the culprit.
func (l *Log) Starting(info event.Info, eventIDs ...string) {
	// The lock covers the line, so that no later event can kill the process before it is written.
	l.mu.Lock()
	defer l.mu.Unlock()
	isSuspect, isRetry := l.retries[info.Key]
	switch s := (subscription{info.SubscriberID, info.Topic}); {
	case l.namesAll:
		l.logger.Info(Prefix+"an event", info.BatchFields(eventIDs))
	case isSuspect:
		l.retries[info.Key] = false
		l.logger.Info(Prefix+"a parked event whose last retry never ended", info.BatchFields(eventIDs))
	case !isRetry && !l.started[s]:
		l.started[s] = true
		l.logger.Info(Prefix+"its first event", info.BatchFields(eventIDs))
	}
}

// Listen is an [event.Listener] that forgets a retry when it ends.
func (l *Log) Listen(_ context.Context, r event.Result) {
	if r.Outcome != event.Retried {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.retries, r.Key)
	}
}
