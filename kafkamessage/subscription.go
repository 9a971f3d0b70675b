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
	handlers sync.WaitGroup // that have an event, perhaps one of an earlier session
	seat     seat
	decoder  decoder

	metadataRefused atomic.Bool // by a server with a low offset.metadata.max.bytes
	warnKeyless     sync.Once
	warnNoOrigin    sync.Once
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
		s.logger.Error("kafkamessage: cannot consume; connecting again", err, nil)
		sleep(s.ctx, s.config.ReconnectRetrySleep)
	}
}

// sleep reports whether ctx has not ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d): // at once if d is kafka.NoSleep, which is negative
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
