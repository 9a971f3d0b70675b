package kafkamessage

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// grace is how long a rebalance and Close wait for running handlers. Events that finish in this time are not redelivered. The whole
// consumer group waits, so it is short. The idempotency middleware gives its handlers longer, because their claims make an ack needless.
const grace = time.Second

// assignment is a partition that the member has in a session.
type assignment struct {
	*member
	sarama.ConsumerGroupClaim
	session sarama.ConsumerGroupSession
	// expelled is the member's channel for this session.
	expelled chan struct{}
	logger   watermill.LoggerAdapter
	owned    context.Context //nolint:containedctx // ends when the partition may belong to another consumer
	events   *partition
	share    *share
	// changed has an element if the partition may have more room or a new checkpoint.
	changed chan struct{}
	// keyed is not nil while an event waits for the Unmarshaler to find its key.
	keyed chan *event
	// idleAt is the checkpoint's offset of a second ago.
	idleAt int64
}

// ConsumeClaim implements [sarama.ConsumerGroupHandler]. It returns soon after the session has ended, whatever the handlers do.
// Then Sarama commits the marked offsets.
func (m *member) ConsumeClaim(session sarama.ConsumerGroupSession, partition sarama.ConsumerGroupClaim) error {
	defer m.handlers.Go(func() {
		// The OpenTelemetry tracer waits until somebody takes its last event.
		for range partition.Messages() {
		}
	})
	owned, release := context.WithCancel(session.Context())
	defer release()
	a := &assignment{
		member: m, ConsumerGroupClaim: partition, session: session, expelled: m.expelled, owned: owned, changed: make(chan struct{}, 1),
		share:  newShare(&m.slots, m.ticket),
		logger: m.logger.With(watermill.LogFields{"partition": partition.Partition()}),
	}
	a.events = newPartition(m.n, cmp.Or(m.checkpoints[partition.Partition()], &checkpoint{offset: -1}), a.start)
	if err := a.begin(); err != nil {
		return err
	}
	if err := a.consume(); err != nil {
		return err
	}
	a.leave()
	return nil
}

// consume starts events and marks finished ones until the session ends.
func (a *assignment) consume() error {
	second, seconds := time.NewTicker(time.Second), 0
	defer second.Stop()
	for {
		incoming := a.Messages()
		if !a.events.hasRoom() || a.keyed != nil {
			incoming = nil
		}
		select {
		case <-a.owned.Done():
			return nil
		case message, isOpen := <-incoming:
			switch {
			case isOpen:
				a.accept(restore(message))
			case a.session.Context().Err() == nil:
				// No further offset may be marked, because the topic may be a new one with the same name.
				return fmt.Errorf("cannot read on after offset %d; joining again", a.events.last)
			default:
				return nil
			}
		case <-a.changed:
			// The events of a batch end together, and one checkpoint serves them all.
			runtime.Gosched()
			a.saveProgress()
		case e := <-a.keyed:
			a.keyed = nil
			a.events.add(e)
		case <-second.C:
			a.share.review()
			a.passMarkers()
			// Sarama would repeat the refused commit until the next event finishes.
			if a.metadataRefused.Load() {
				a.save()
			}
			if seconds++; seconds%60 == 0 {
				a.reportDelay()
			}
		}
	}
}

// accept adds an event under the key that keeps it in order.
func (a *assignment) accept(message *sarama.ConsumerMessage) {
	switch {
	case a.events.skip(message.Offset):
		a.save()
	case a.n == 1:
		a.events.add(&event{ConsumerMessage: message})
	case len(message.Key) > 0:
		a.events.add(&event{ConsumerMessage: message, key: string(message.Key)})
	default:
		a.acceptKeyless(message)
	}
}

// acceptKeyless lets the Unmarshaler set the key. While that fails, later events wait, because they may have the same key.
func (a *assignment) acceptKeyless(message *sarama.ConsumerMessage) {
	attempt, err := a.decoder.decode(message)
	if err != nil {
		keyed := make(chan *event, 1)
		a.keyed = keyed
		a.handlers.Go(func() {
			if first := a.decoder.read(a.owned, message, a.logger); first != nil {
				keyed <- &event{ConsumerMessage: message, key: string(first.key), first: first}
			}
		})
		return
	}
	if len(attempt.key) == 0 {
		a.warnKeyless.Do(func() {
			a.logger.Info("kafkamessage: events without an ordering key are processed one by one, except by AddOrderedBatchHandler; "+
				"for other handlers, set record keys in the producer with kafka.NewWithPartitioningMarshaler", nil)
		})
	}
	a.events.add(&event{ConsumerMessage: message, key: string(attempt.key)})
}

// start runs a handover in the background, unless the partition is lost.
func (a *assignment) start(h *handover) bool {
	if a.owned.Err() != nil {
		return false
	}
	a.handlers.Go(func() {
		a.events.end(h, a.process(h))
		a.wake()
	})
	return true
}

// isLost reports true as soon as the session ends, so that the last checkpoint has the acks of all events before one that has started.
func (a *assignment) isLost() bool { return a.owned.Err() != nil }

func (a *assignment) wake() {
	select {
	case a.changed <- struct{}{}:
	default:
	}
}

const (
	waits  = "kafkamessage: an event still fails or runs; events with other ordering keys go on"
	stands = "kafkamessage: the partition stands still behind an event that fails or runs; let a PoisonQueue take events that fail"
)

func (a *assignment) reportDelay() {
	first, since := a.events.first()
	if since < time.Minute {
		return
	}
	text := waits
	if !a.events.hasRoom() {
		text = stands
	}
	a.logger.Error(text, nil, watermill.LogFields{"offset": first, "since": since.Round(time.Second).String()})
}

// leave waits for handlers that finish soon.
func (a *assignment) leave() {
	defer a.saveProgress()
	timeout := time.After(grace)
	for a.events.isBusy() {
		select {
		case <-a.changed:
			a.saveProgress()
		case <-timeout:
			return
		}
	}
}
