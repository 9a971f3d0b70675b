package kafkamessage

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

// ErrMalformed marks an event that can never be decoded. Return an error wrapping it from your Unmarshaler to stop
// [Parallel] from retrying. The event can then be parked or dead-lettered right away instead of delaying later events.
var ErrMalformed = errors.New("malformed event")

var errPanic = errors.New("the Unmarshaler panicked")

const (
	// maxUnreadable is how long an event may be unreadable for an unknown reason. A broken event stays broken.
	maxUnreadable = time.Minute

	// maxOutage is how long an event waits for an Unmarshaler that is down. The middleware waits as long for a database.
	maxOutage = 15 * time.Minute
)

// decoder runs the Unmarshaler for a topic, and distinguishes its outages from broken events.
type decoder struct {
	unmarshaler kafka.Unmarshaler
	// sample is the first decoded event that has a value.
	sample atomic.Pointer[sarama.ConsumerMessage]
	// failed counts the events that could not be decoded.
	failed atomic.Int64
}

// decoded is a message for a handler.
type decoded struct {
	msg *message.Message
	// key is the event's key as the Unmarshaler left it.
	key []byte
}

// read decodes the event, or returns it as a message that the middleware refuses. It returns nil if ctx ends before.
func (d *decoder) read(ctx context.Context, event *sarama.ConsumerMessage, logger watermill.LoggerAdapter) *decoded {
	result, err := d.decode(event)
	if err == nil {
		return result
	}
	d.failed.Add(1)
	began, fields := time.Now(), watermill.LogFields{"offset": event.Offset}
	looksBroken := len(event.Value) == 0 || errors.Is(err, errPanic)
	isFinal := errors.Is(err, ErrMalformed) || looksBroken && !d.isDown(err)
	if !isFinal {
		logger.Error("kafkamessage: cannot read an event; trying again", err, fields)
	}
	for !isFinal && !errors.Is(err, ErrMalformed) {
		if !sleep(ctx, time.Second) {
			return nil
		}
		// The verdict comes before the last attempt, because an outage may end between the two.
		waited := time.Since(began)
		isFinal = waited >= maxOutage || waited >= maxUnreadable && !d.neverWorked() && !d.isDown(err)
		if result, err = d.decode(event); err == nil {
			return result
		}
	}
	logger.Error("kafkamessage: an event stays unreadable; a dead-letter queue should take it", err, fields)
	return &decoded{refusable(event, err), event.Key}
}

// decode makes one attempt. The Unmarshaler gets a copy, because it may set fields that the next attempt needs.
func (d *decoder) decode(event *sarama.ConsumerMessage) (_ *decoded, err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("%w: %v", errPanic, value)
		}
	}()
	own := *event
	msg, err := d.unmarshaler.Unmarshal(&own)
	if err != nil {
		return nil, err
	}
	if msg == nil {
		return nil, fmt.Errorf("%w: the Unmarshaler returned no message", ErrMalformed)
	}
	if d.sample.Load() == nil && len(event.Value) > 0 {
		d.sample.Store(detach(event))
	}
	return &decoded{msg, own.Key}, nil
}

// isDown reports whether the network caused err, or the Unmarshaler now fails on an event that it has decoded before.
func (d *decoder) isDown(err error) bool {
	if errors.As(err, new(net.Error)) {
		return true
	}
	sample := d.sample.Load()
	if sample == nil {
		return false
	}
	_, err = d.decode(detach(sample))
	return err != nil
}

// neverWorked reports whether several events have failed and none was decoded, as after a start during an outage.
func (d *decoder) neverWorked() bool { return d.sample.Load() == nil && d.failed.Load() > 1 }
