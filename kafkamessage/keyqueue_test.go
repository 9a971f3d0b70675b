package kafkamessage_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func TestInvitedEventsComeEarlyAndReturnInOrder(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(4, "a")...)
	messages := topic.subscribe(topic.subscriber(8))
	first := invite(receive(t, messages))
	second := invite(receive(t, messages))
	third := receive(t, messages)
	require.Same(t, second, queueOf(third).Token())

	queueOf(third).Invite(third.Copy(), "a copy invites nothing")
	third.Ack()
	queueOf(second).Postpone()
	second.Nack()
	first.Nack()

	again := invite(receive(t, messages))
	require.Equal(t, "a1", again.UUID)
	topic.publish("z1")
	require.Equal(t, []string{"z1"}, take(t, 1, messages), "an event that has failed invites no other")
	require.Equal(t, 3, queueOf(again).Length())
	again.Ack()
	require.Equal(t, []string{"a2", "a4"}, take(t, 2, messages))
	topic.awaitCommitted(5)
}

func TestInvitedEventsAreBounded(t *testing.T) {
	t.Parallel()
	topic := newTopic(t, 1)
	topic.publish(series(20, "a")...)
	messages := topic.subscribe(topic.subscriber(2))
	first := invite(receive(t, messages))
	for range 4 * 2 {
		needSlot(invite(receive(t, messages)), false)
	}

	topic.publish("z1")

	require.Equal(t, []string{"z1"}, take(t, 1, messages))
	first.Ack()
	require.Equal(t, []string{"a10"}, take(t, 1, messages))
}

// keyQueue is what the middleware knows of a subscriber's order.
type keyQueue interface {
	Invite(msg *message.Message, token any)
	Token() any
	Postpone()
	Length() int
}

func queueOf(msg *message.Message) keyQueue {
	return msg.Context().Value(struct{ IdempotencyLine bool }{}).(keyQueue)
}

// invite uses the message as its token.
func invite(msg *message.Message) *message.Message {
	queueOf(msg).Invite(msg, msg)
	return msg
}
