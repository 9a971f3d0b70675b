package parking

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/contract"
	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// noKey stands for the empty key, which would keep no order in the table.
const noKey = "(no key)"

// subscription merges the broker's messages with the retries of one name.
type subscription struct {
	*Lot
	name, topic string
	// isNameID reports whether the name must be the subscriber ID.
	isNameID bool
	out      chan *message.Message
	log      *sparseLog
	// pause is nil unless a person can pause the handler.
	pause *pause.Switch

	share       *share
	pace        *pace
	connections *user

	// lastKey is the ordering key of the broker's last message, and sameKeys counts the messages in a row that had it.
	lastKey  string
	sameKeys int
}

func newSubscription(l *Lot, s *subscriber, topic string, p *pause.Switch) *subscription {
	return &subscription{
		Lot: l, name: s.name, topic: topic, isNameID: s.tag != parked.Tag{}, out: make(chan *message.Message), pace: newPace(), pause: p,
		log: newSparseLog(l.logger.With(watermill.LogFields{"subscriber": s.name, "name": s.name, "topic": topic})),
	}
}

// subscribe returns the broker's messages.
func (s *subscription) subscribe(ctx context.Context, inner message.Subscriber) (<-chan *message.Message, error) {
	// Only the outermost subscriber counts, because it may subscribe several times to another.
	var once sync.Once
	//nolint:unconvert // The compiler checks the contract.
	announce := contract.CapacityFunc(func(owner message.Subscriber, n int) { once.Do(func() { s.share = newShare(owner, n) }) })
	received, err := pause.Subscribe(context.WithValue(ctx, contract.CapacityKey{}, announce), inner, s.topic)
	announce(nil, 0)
	if err != nil {
		s.share.leave()
		return nil, err
	}
	s.log.logger.Debug("parking: subscribed; events stay in order only if all instances of the handler use parking", nil)
	// The subscriptions of a router start one after the other, so they need only one connection for this. If the table is busy, the
	// poller makes up for it.
	soon, cancel := context.WithTimeout(ctx, pollInterval)
	defer cancel()
	if err := s.table.Serve(soon, s.name); err != nil {
		s.log.logger.Debug("parking: cannot note in the table that the subscriber is running", watermill.LogFields{"err": err.Error()})
	}
	return received, nil
}

// run gives each message a ticket, until the broker's subscription ends.
//
//nolint:contextcheck // Messages have their own contexts.
func (s *subscription) run(ctx context.Context, received <-chan *message.Message) {
	defer s.share.leave()
	var leavePool func()
	s.connections, leavePool = joinPool(s.table.Pool(), s.share)
	defer leavePool()
	var jobs sync.WaitGroup
	defer jobs.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	jobs.Go(func() { newScheduler(s).run(ctx) })

	for msg := range received {
		s.share.noteOpen(msg)
		t := s.ticketFor(msg)
		msg.SetContext(context.WithValue(msg.Context(), parked.HooksKey{}, t))
		s.out <- msg
		jobs.Go(func() { s.logBypass(ctx, msg, t) })
	}
}

// ticketFor copies the message, because outer middleware may change it and runs again in a retry.
func (s *subscription) ticketFor(msg *message.Message) *ticket {
	t := newTicket(s)
	t.notes.Kafka = kafkaRecordOf(msg.Context())
	t.event = parked.Event{
		Name: s.name, Topic: s.topic,
		Message: &message.Message{UUID: msg.UUID, Metadata: maps.Clone(msg.Metadata), Payload: bytes.Clone(msg.Payload)},
	}
	if s.needsOrder {
		t.event.Key = cmp.Or(s.keyOf(msg, t.notes.Kafka), noKey)
		if t.event.Key != s.lastKey {
			s.lastKey, s.sameKeys = t.event.Key, 0
		}
		s.sameKeys++
		t.sameKeys = s.sameKeys
	}
	return t
}

func (s *subscription) keyOf(msg *message.Message, record *parked.KafkaRecord) string {
	if s.key != nil {
		defer func() {
			if r := recover(); r != nil {
				s.log.error(logs.Mistake(logs.ParkingKeyPanic, "parking: the function of WithKey panicked, so the event has the empty ordering key; let it accept every message"), fmt.Errorf("%v", r))
			}
		}()
		return s.key(msg)
	}
	if key, ok := msg.Context().Value(contract.OrderKey{}).(string); ok {
		return key
	}
	if record != nil {
		return orderOf(record)
	}
	return ""
}

// logBypass logs a message that is settled before it reaches the middleware.
func (s *subscription) logBypass(ctx context.Context, msg *message.Message, t *ticket) {
	select {
	case <-t.begun:
	case <-ctx.Done():
	case <-msg.Acked():
	case <-msg.Nacked():
	}
	if !wait.IsClosed(t.begun) && ctx.Err() == nil {
		s.log.error(logs.Mistake(logs.CannotPark, "parking: a message cannot be parked, so later events may overtake it"), errBypassed)
	}
}
