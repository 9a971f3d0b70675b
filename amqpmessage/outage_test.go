package amqpmessage

import (
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

// The test has no RabbitMQ, because its outages take minutes.
func TestOnlyBrokenMessagesBecomeDeadLettersAfterAMinute(t *testing.T) {
	t.Parallel()
	errUnknown := errors.New("status 503")
	for name, c := range map[string]struct {
		registry    registry
		isProcessed bool
	}{
		"NetworkError":    {registry{err: &net.OpError{Err: errUnknown}, lasts: 5 * time.Minute, hasCache: true}, true},
		"AllFail":         {registry{err: errUnknown, lasts: 5 * time.Minute}, true},
		"OnlyOneFails":    {registry{err: errUnknown, lasts: 5 * time.Minute, hasCache: true}, false},
		"OutageIsTooLong": {registry{err: errUnknown, lasts: time.Hour}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				config := amqp.NewDurableQueueConfig("amqp://localhost")
				config.Queue.Arguments, config.Marshaler = amqp091.Table{"x-dead-letter-exchange": ""}, &c.registry
				subscriber, err := ParallelByKey(config, 2, func(*message.Message) string { return "" }, nil)
				require.NoError(t, err)
				s := &subscription{Subscriber: subscriber, out: make(chan *message.Message)}
				defer s.wait()
				consumer, answers := &consumer{subscription: s, channel: &amqp091.Channel{}}, make(answers, 2)
				s.read(t.Context(), consumer, amqp091.Delivery{Acknowledger: answers, Body: []byte("old")})
				(<-s.out).Ack()
				<-answers

				c.registry.failsSince = time.Now()
				s.read(t.Context(), consumer, amqp091.Delivery{Acknowledger: answers, Body: []byte("new")})
				if c.isProcessed {
					(<-s.out).Ack()
				}

				require.Equal(t, c.isProcessed, <-answers)
			})
		})
	}
}

// registry is a marshaler that fails for a while. With a cache, it still reads the body "old".
type registry struct {
	Marshaler
	err        error
	failsSince time.Time
	lasts      time.Duration
	hasCache   bool
}

// Unmarshal implements amqp.Marshaler.
func (r *registry) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	if time.Since(r.failsSince) >= r.lasts || r.hasCache && string(delivery.Body) == "old" {
		return r.Marshaler.Unmarshal(delivery)
	}
	return nil, r.err
}

// answers gets true for an ack and false for a nack.
type answers chan bool

func (a answers) Ack(uint64, bool) error        { a <- true; return nil }
func (a answers) Nack(uint64, bool, bool) error { a <- false; return nil }
func (a answers) Reject(uint64, bool) error     { a <- false; return nil }
