package postgresql_test

import (
	"errors"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

var goChannel = shoptest.Adapter{Name: "GoChannel", Open: newGoChannel}

// goChannelBroker delivers everything again to each new subscriber, also what was acked.
type goChannelBroker struct{ channel *gochannel.GoChannel }

func newGoChannel(t *testing.T, _ shoptest.Place) shoptest.Broker {
	t.Helper()
	channel := gochannel.NewGoChannel(gochannel.Config{Persistent: true}, watermill.NopLogger{})
	t.Cleanup(func() { require.NoError(t, channel.Close()) })
	return goChannelBroker{channel}
}

func (goChannelBroker) Create(*testing.T, string)      {}
func (goChannelBroker) Unacked(*testing.T, string) int { return 0 }

func (b goChannelBroker) Publisher(*testing.T) message.Publisher {
	return &goChannelClient{GoChannel: b.channel}
}

func (b goChannelBroker) Subscriber(*testing.T, string) message.Subscriber {
	return &goChannelClient{GoChannel: b.channel}
}

// goChannelClient can be closed alone, as clients of other brokers can.
type goChannelClient struct {
	*gochannel.GoChannel
	closed atomic.Bool
}

func (c *goChannelClient) Publish(topic string, messages ...*message.Message) error {
	if c.closed.Load() {
		return errors.New("publisher closed")
	}
	return c.GoChannel.Publish(topic, messages...)
}

func (c *goChannelClient) Close() error {
	c.closed.Store(true)
	return nil
}
