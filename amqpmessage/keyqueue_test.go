package amqpmessage_test

import (
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

func TestInvitedMessagesComeEarlyAndFinishInOrder(t *testing.T) {
	t.Parallel()
	q := newQueue(t, nil)
	q.fill("a", "a", "a", "a")
	s := q.subscribe(8)
	first := invite(s.next())
	second := invite(s.next())
	third := s.next()
	require.Same(t, second, lineOf(third).Token())

	third.Ack()
	lineOf(second).Postpone()
	second.Nack()
	first.Nack()

	require.Equal(t, []string{"0", "1", "3"}, s.ack(3))
}

func TestNoRequeueOnNackKeepsPostponedMessagesAndRejectsInOrder(t *testing.T) {
	t.Parallel()
	dead := newQueue(t, nil)
	q := newQueue(t, amqp091.Table{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead.name})
	q.config.Consume.NoRequeueOnNack = true
	q.fill("a", "a", "a")
	s := q.subscribe(8)
	first, second, third := invite(s.next()), invite(s.next()), s.next()

	third.Nack()
	lineOf(second).Postpone()
	second.Nack()
	first.Ack()
	s.next().Nack()

	require.Equal(t, []string{"1", "2"}, []string{dead.get().MessageId, dead.get().MessageId})
}

// line is what the middleware knows of a subscriber's order.
type line interface {
	Invite(msg *message.Message, token any)
	Token() any
	Postpone()
	Length() int
}

func lineOf(msg *message.Message) line {
	return msg.Context().Value(struct{ IdempotencyLine bool }{}).(line)
}

// invite uses the message as its token.
func invite(msg *message.Message) *message.Message {
	lineOf(msg).Invite(msg, msg)
	return msg
}
