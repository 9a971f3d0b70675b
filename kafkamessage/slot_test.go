package kafkamessage_test

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
)

func needSlot(msg *message.Message, isNeeded bool) {
	msg.Context().Value(struct{ IdempotencySlot bool }{}).(func(bool))(isNeeded)
}

func TestEventsThatLendTheirSlotsStopOnlyTheirKeys(t *testing.T) {
	t.Parallel()
	topic, waiting := newTopic(t, 1), series(1, strings.Split("abcdefghijklmnop", "")...)
	topic.publish(waiting...)
	messages := topic.subscribe(topic.subscriber(2))
	var lenders []*message.Message
	for i := range waiting {
		lenders = append(lenders, receive(t, messages))
		needSlot(lenders[i], false)
	}

	topic.publish("a2", "z1", "z2")

	require.Equal(t, []string{"z1", "z2"}, take(t, 2, messages))
	for _, msg := range lenders {
		needSlot(msg, true)
		msg.Ack()
	}
	require.Equal(t, []string{"a2"}, take(t, 1, messages))
	topic.awaitCommitted(int64(len(waiting) + 3))
}
