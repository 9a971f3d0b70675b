package amqpmessage_test

import (
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

func needSlot(msg *message.Message, isNeeded bool) {
	msg.Context().Value(struct{ IdempotencySlot bool }{}).(func(bool))(isNeeded)
}

func TestMessagesThatLendTheirSlotsStopOnlyTheirKeys(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"classic", "quorum"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			q := newQueue(t, amqp091.Table{"x-queue-type": kind})
			uuids := q.fill(append(slices.Repeat([]string{"waiting"}, 10), "healthy", "healthy")...)
			s := q.subscribe(1)
			first := s.next()

			needSlot(first, false)

			require.Equal(t, uuids[10:], s.ack(2))
			needSlot(first, true)
			first.Ack()
			require.Equal(t, uuids[1:10], s.ack(9))
		})
	}
}

func TestSingleActiveConsumerKeepsItsWindow(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "classic", "x-single-active-consumer": true})
	q.fill(slices.Repeat([]string{"waiting"}, 10)...)
	s := q.subscribe(1)

	needSlot(s.next(), false)

	s.awaitLog("A few ordering keys are blocking the whole queue")
	q.awaitReady(6)
}

func TestSlowBatchKeepsTheWindow(t *testing.T) {
	t.Parallel()
	q := newQueue(t, amqp091.Table{"x-queue-type": "classic"})
	q.fill(slices.Repeat([]string{"waiting"}, 20)...)
	s := q.subscribe(2)

	s.next().Context().Value(struct{ IdempotencyBatchSlot bool }{}).(func(bool))(false)

	s.awaitLog("A few ordering keys are blocking the whole queue")
	q.awaitReady(12)
}
