// Package suspects names the events that may have killed the last process, before their handlers run again. A process cannot log its
// own death, and a note for each event would cost too much.
//
// An event that kills the process is never acked. After the restart, it is therefore at the head of its partition or queue, perhaps
// behind duplicates. So these events are suspects:
//
//   - An event that arrives before the handler has finished any other of its partition.
//   - An event that has waited behind a suspect with the same ordering key, if that one did not reach the handler.
//   - A parked event whose last retry never ended.
//
// A duplicate does not reach the handler, so it is not logged. Innocent events commit, and the culprit is named again after each start.
package suspects

import (
	"context"
	"sync"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Text is the log line. Healthy starts have it as well, so it must not sound like an alarm.
const Text = "idempotency: handler starts; in a crash loop, suspect the events that this line names after each restart"

// Log follows the deliveries of one middleware. It is safe for concurrent use.
type Log struct {
	logger watermill.LoggerAdapter
	// namesAll logs each run of a handler, whether its event is a suspect or not.
	namesAll bool

	mu            sync.Mutex
	subscriptions map[subscriptionID]*subscription
	open          map[event.Key]*suspect
}

type subscriptionID struct{ subscriberID, topic string }

type subscription struct {
	origin     inbound.Origin
	partitions map[int32]*partition
}

type partition struct {
	// finished counts the suspects that the handler has survived. Batches share a line, so together they count as one.
	finished int
	// behindSuspect has the ordering keys whose next event is a suspect.
	behindSuspect map[string]bool
}

type suspect struct {
	partition   *partition
	orderingKey string
	isNamed     bool
}

// New returns the log of a process that has just started.
func New(logger watermill.LoggerAdapter, namesAll bool) *Log {
	return &Log{logger: logger, namesAll: namesAll, subscriptions: make(map[subscriptionID]*subscription), open: make(map[event.Key]*suspect)}
}

// Arrived decides whether an event is a suspect. At the start of its handler, that would be too late, because later events can get a
// connection first.
func (l *Log) Arrived(ctx context.Context, info event.Info) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.open[info.Key] != nil {
		return
	}
	// A retry says nothing about the head of the partition that it once came from.
	if ticket, ok := ctx.Value(parked.TicketKey{}).(parked.Ticket); ok && ticket.Retry() != nil {
		if ticket.Retry().Abandoned > 0 {
			l.open[info.Key] = &suspect{partition: newPartition()}
		}
		return
	}
	p, origin := l.partitionOf(ctx, info)
	if p.finished > 0 && len(p.behindSuspect) == 0 {
		return
	}
	if key := origin.OrderingKey(ctx); p.finished == 0 || p.behindSuspect[key] {
		delete(p.behindSuspect, key)
		l.open[info.Key] = &suspect{partition: p, orderingKey: key}
	}
}

// Starting must be called before a handler runs. A batch with a suspect is named as a whole, because any of its events may be the culprit.
func (l *Log) Starting(info event.Info, eventIDs ...string) {
	if l.markNamed(info.SubscriberID, eventIDs) || l.namesAll {
		l.logger.Info(Text, info.BatchFields(eventIDs))
	}
}

// Listen is an [event.Listener]. The return of a handler would prove nothing, because one of its goroutines can still panic before the commit.
func (l *Log) Listen(ctx context.Context, r event.Result) {
	if r.Outcome == event.Retried {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.open[r.Key]
	if s == nil {
		return
	}
	delete(l.open, r.Key)
	switch p := s.partition; {
	case !s.isNamed:
		if p.finished < limits.MaxSuspects && inbound.HasSuccessor(ctx) {
			p.behindSuspect[s.orderingKey] = true
		}
	case r.BatchSize <= 1 || p.finished == 0:
		p.finished++
	}
}

func (l *Log) partitionOf(ctx context.Context, info event.Info) (*partition, inbound.Origin) {
	id := subscriptionID{info.SubscriberID, info.Topic}
	s := l.subscriptions[id]
	if s == nil {
		s = &subscription{inbound.OriginOf(ctx), make(map[int32]*partition)}
		l.subscriptions[id] = s
	}
	number := s.origin.Partition(ctx)
	if s.partitions[number] == nil {
		s.partitions[number] = newPartition()
	}
	return s.partitions[number], s.origin
}

func newPartition() *partition { return &partition{behindSuspect: make(map[string]bool)} }

// markNamed reports whether one of the events is a suspect that no line has named yet.
func (l *Log) markNamed(subscriberID string, eventIDs []string) (isAnyNew bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, id := range eventIDs {
		s := l.open[event.Key{SubscriberID: subscriberID, EventID: id}]
		if s != nil && !s.isNamed && s.partition.finished < limits.MaxSuspects {
			s.isNamed, isAnyNew = true, true
		}
	}
	return isAnyNew
}
