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
				deliver, messages := subscribeWith(t, &c.registry)
				answer := deliver("a", "old")
				(<-messages).Ack()
				require.True(t, <-answer)

				c.registry.failsSince = time.Now()
				answer = deliver("a", "new")
				if c.isProcessed {
					(<-messages).Ack()
				}

				require.Equal(t, c.isProcessed, <-answer)
			})
		})
	}
}

func TestAStartDuringAnOutageMakesNoDeadLetters(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		keys, bodies []string
		areProcessed []bool
	}{
		"AllFail":        {[]string{"a", "b", "c"}, []string{"new", "new", "new"}, []bool{true, true, true}},
		"AllOfAKeyFail":  {[]string{"a", "a", "a"}, []string{"new", "new", "new"}, []bool{true, true, true}},
		"OnlyTwoFail":    {[]string{"a", "a", "a"}, []string{"new", "new", "old"}, []bool{false, false, true}},
		"OnlyOneArrives": {[]string{"a"}, []string{"new"}, []bool{false}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				deliver, messages := subscribeWith(t, &registry{err: errors.New("status 503"), failsSince: time.Now(), lasts: 5 * time.Minute, hasCache: true})

				var delivered []answers
				for i, body := range c.bodies {
					delivered = append(delivered, deliver(c.keys[i], body))
				}
				for _, isProcessed := range c.areProcessed {
					if isProcessed {
						(<-messages).Ack()
					}
				}

				for i, answer := range delivered {
					require.Equal(t, c.areProcessed[i], <-answer, "message %d", i)
				}
			})
		})
	}
}

// subscribeWith returns a function that delivers a message to a subscriber, and the messages that its handler gets.
func subscribeWith(t *testing.T, r *registry) (deliver func(key, body string) answers, messages <-chan *message.Message) {
	t.Helper()
	config := amqp.NewDurableQueueConfig("amqp://localhost")
	config.Queue.Arguments, config.Marshaler = amqp091.Table{"x-dead-letter-exchange": ""}, r
	subscriber, err := ParallelByKey(config, 2, func(msg *message.Message) string { return msg.Metadata.Get("key") }, nil)
	require.NoError(t, err)
	s := &subscription{Subscriber: subscriber, messages: make(chan *message.Message)}
	t.Cleanup(s.waitForMessages)
	consumer := &consumer{sub: s, channel: &amqp091.Channel{}}
	return func(key, body string) answers {
		answer := make(answers, 1)
		s.dispatch(t.Context(), consumer, amqp091.Delivery{Acknowledger: answer, Headers: amqp091.Table{"key": key}, Body: []byte(body)})
		return answer
	}, s.messages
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
