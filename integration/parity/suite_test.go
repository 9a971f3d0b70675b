package parity_test

import (
	"path"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/tests"
	"github.com/stretchr/testify/require"
)

// The suite has fixed timeouts, so nothing else runs beside it. It skips its test of broker restarts, which TestBrokers has, and that
// of subscribers without a group.
func TestWatermillSuite(t *testing.T) {
	for _, b := range brokers {
		t.Run(b.name, func(t *testing.T) {
			inGroup := func(t *testing.T, group string) (message.Publisher, message.Subscriber) {
				s, err := b.ours(t, newClient(group))
				require.NoError(t, err)
				publisher := b.publisher(t)
				t.Cleanup(func() {
					require.NoError(t, s.Close())
				})
				return publisher, tidy{s, func(topic string) { t.Cleanup(func() { b.remove(t, topic, group) }) }}
			}
			features := tests.Features{
				ConsumerGroups:                      true,
				Persistent:                          true,
				GuaranteedOrder:                     true,
				GuaranteedOrderWithSingleSubscriber: b.name == rabbitBroker.name,
				ForceShort:                          true,
			}
			// The name of each test ends with a UUID.
			tests.TestPubSub(t, features, func(t *testing.T) (message.Publisher, message.Subscriber) { return inGroup(t, path.Base(t.Name())) }, inGroup)
		})
	}
}

// tidy is a subscriber whose topics are removed after the test.
type tidy struct {
	subscriber
	removeLater func(topic string)
}

func (s tidy) SubscribeInitialize(topic string) error {
	s.removeLater(topic)
	return s.subscriber.SubscribeInitialize(topic)
}
