package kafkamessage

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// subscription consumes a topic.
type subscription struct {
	*Subscriber
	topic    string
	logger   watermill.LoggerAdapter
	ctx      context.Context //nolint:containedctx // ends with the subscription
	messages chan *message.Message
	// handlers counts the goroutines that have an event, including those of earlier sessions.
	handlers sync.WaitGroup
	seat     seat
	decoder  decoder
	// ticket has an element while an event of the topic has a reserved slot or waits for one.
	ticket chan struct{}

	// metadataRefused says that the server has refused a checkpoint, because its offset.metadata.max.bytes is low.
	metadataRefused atomic.Bool
	warnKeyless     sync.Once
	warnNoOrigin    sync.Once

	// outage is nil while the subscription works. Only the goroutine of run uses it.
	outage *outage
	// These outlast an outage, because a partition that cannot be read fails in each new session.
	clientErrors, leaveErrors repeats
}

// outage lasts from an error until the next session begins.
type outage struct {
	repeats
	began time.Time
}

func (o *outage) fields() watermill.LogFields {
	return watermill.LogFields{"after": time.Since(o.began).Round(time.Second).String()}
}

// run consumes until ctx ends, and connects again after errors.
func (s *subscription) run(m *member) {
	defer close(s.messages)
	defer s.seat.leave()
	defer s.handlers.Wait()
	for err := error(nil); ; m, err = s.connect() {
		if err == nil {
			err = m.consume()
		}
		if s.ctx.Err() != nil {
			return
		}
		s.logOutage(err)
		sleep(s.ctx, s.config.ReconnectRetrySleep)
	}
}

func (s *subscription) logOutage(err error) {
	if s.outage == nil {
		s.outage = &outage{began: time.Now()}
	}
	if s.outage.admit(err) {
		s.logger.Error("kafkamessage: cannot consume; connecting again", err, s.outage.fields())
	}
}

func (s *subscription) logRecovery() {
	if s.outage != nil {
		s.logger.Info("kafkamessage: consuming again", s.outage.fields())
		s.outage = nil
	}
}

// sleep waits for d, and reports whether ctx is still alive.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		// kafka.NoSleep is negative, so its timer fires at once.
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// sharedGroup is a label of the metric idempotency_wiring_mistake. Users match it in their alerts, so it never changes.
const sharedGroup = "kafkamessage: two handlers read this topic in one consumer group, so each gets only a part of the events"

// noteMistake passes the label of a mistake in the wiring to the middleware's metrics. ctx is the context of Subscribe.
func noteMistake(ctx context.Context, label string) {
	if note, ok := ctx.Value(mistakeKey{}).(mistakeFunc); ok {
		note(label)
	}
}
