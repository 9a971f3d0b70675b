package parking

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// noKey stands for the empty key, which would keep no order in the table.
const noKey = "(no key)"

// subscription merges the broker's messages with the retries of one name.
type subscription struct {
	*Lot
	name, topic string
	out         chan *message.Message
	turns       *turns
	log         *sparseLog
	explainKey  sync.Once
}

func newSubscription(l *Lot, name, topic string) *subscription {
	return &subscription{
		Lot: l, name: name, topic: topic, out: make(chan *message.Message), turns: newTurns(),
		log: newSparseLog(l.logger.With(watermill.LogFields{"name": name, "topic": topic})),
	}
}

// run gives each message a ticket, until the broker's subscription ends.
//
//nolint:contextcheck // Messages have their own contexts.
func (s *subscription) run(ctx context.Context, received <-chan *message.Message) {
	var jobs sync.WaitGroup
	defer jobs.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	jobs.Go(func() { s.serve(ctx) })
	jobs.Go(func() { newScheduler(s).run(ctx) })

	for msg := range received {
		t := s.ticketFor(msg)
		msg.SetContext(context.WithValue(msg.Context(), parked.TicketKey{}, t))
		s.out <- msg
		jobs.Go(func() { s.logBypass(ctx, msg, t) })
	}
}

// ticketFor copies the message, because outer middleware may change it and runs again in a retry.
func (s *subscription) ticketFor(msg *message.Message) *ticket {
	t := newTicket(s)
	t.notes.Kafka = kafkaRecordOf(msg.Context())
	t.event = parked.Event{
		Name: s.name, Topic: s.topic, Key: cmp.Or(s.keyOf(msg, t.notes.Kafka), noKey),
		Message: &message.Message{UUID: msg.UUID, Metadata: maps.Clone(msg.Metadata), Payload: bytes.Clone(msg.Payload)},
	}
	return t
}

func (s *subscription) keyOf(msg *message.Message, record *kafkaRecord) string {
	if s.key != nil {
		defer func() {
			if r := recover(); r != nil {
				s.log.error("parking: the function of WithKey panicked, so the event has the empty key; let it accept every message", fmt.Errorf("%v", r))
			}
		}()
		return s.key(msg)
	}
	if key, ok := msg.Context().Value(orderKey{}).(string); ok {
		return key
	}
	key, text := "", "parking: the subscriber has no keys, so all events wait behind a parked one; set WithKey"
	if record != nil {
		key, text = record.order(), "parking: records with other keys overtake a parked one; if a whole partition must wait, set WithKey"
	}
	s.explainKey.Do(func() { s.log.logger.Info(text, nil) })
	return key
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
		s.log.error("parking: a message cannot be parked, so its key may go on without it", errBypassed)
	}
}

// serve leaves signs of life, and logs the events of names that have none.
func (s *subscription) serve(ctx context.Context) {
	s.log.logger.Info("parking: subscribed; keys stay in order only if all instances of the handler park under this name", nil)
	ticker := time.NewTicker(parked.ServeInterval)
	defer ticker.Stop()
	for {
		s.use(ctx, func(ctx context.Context) error { return s.table.Serve(ctx, s.name) })
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			// By the first tick, the service's other handlers have started.
			s.use(ctx, func(ctx context.Context) error { return s.lookout.look(ctx, s.table) })
		}
	}
}

// use runs statements that a later poll makes up for if they fail.
func (s *subscription) use(ctx context.Context, statements func(ctx context.Context) error) {
	timed, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	if err := statements(timed); err != nil && ctx.Err() == nil {
		s.log.error("parking: cannot use the table, so retries may be late; trying again", err)
	}
}
