package kafkamessage

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
)

// grace is how long a rebalance and Close wait for running handlers. Events that finish in this time are not redelivered. The whole
// consumer group waits, so it is short.
const grace = time.Second

// claim is a partition that the member has in a session.
type claim struct {
	*member
	sarama.ConsumerGroupClaim
	session  sarama.ConsumerGroupSession
	expelled chan struct{} // see [member]
	logger   watermill.LoggerAdapter
	owned    context.Context //nolint:containedctx // ends when the partition may belong to another consumer
	events   *partition
	share    *share
	finished chan result
	keyed    chan *event // not nil while an event waits for the Unmarshaler to find its key
	idleAt   int64       // the checkpoint's offset a second ago
}

// result is an event whose processing has ended.
type result struct {
	event     *event
	succeeded bool
}

// ConsumeClaim implements [sarama.ConsumerGroupHandler]. It returns soon after the session has ended, whatever the handlers do.
// Then Sarama commits the marked offsets.
func (m *member) ConsumeClaim(session sarama.ConsumerGroupSession, partition sarama.ConsumerGroupClaim) error {
	defer m.handlers.Go(func() {
		for range partition.Messages() { // the OpenTelemetry tracer waits until somebody takes its last event
		}
	})
	owned, release := context.WithCancel(session.Context())
	defer release()
	events := newPartition(m.n, cmp.Or(m.checkpoints[partition.Partition()], &checkpoint{offset: -1}))
	c := &claim{
		member: m, ConsumerGroupClaim: partition, session: session, expelled: m.expelled, owned: owned, events: events,
		share:    newShare(&m.slots),
		logger:   m.logger.With(watermill.LogFields{"partition": partition.Partition()}),
		finished: make(chan result, events.limit), // has room for all, because nobody may read it in the end
	}
	if err := c.begin(); err != nil {
		return err
	}
	if err := c.consume(); err != nil {
		return err
	}
	c.leave()
	return nil
}

// consume starts events and marks finished ones until the session ends.
func (c *claim) consume() error {
	second, seconds := time.NewTicker(time.Second), 0
	defer second.Stop()
	for {
		incoming := c.Messages()
		if !c.events.hasRoom() || c.keyed != nil {
			incoming = nil
		}
		select {
		case <-c.owned.Done():
			return nil
		case message, isOpen := <-incoming:
			switch {
			case isOpen:
				c.accept(restore(message))
			case c.session.Context().Err() == nil: // do not mark: the topic may be a new one with the same name
				return fmt.Errorf("cannot read on after offset %d; joining again", c.events.last)
			default:
				return nil
			}
		case r := <-c.finished:
			c.start(c.settle(r))
		case e := <-c.keyed:
			c.keyed = nil
			c.start(c.events.add(e))
		case <-second.C:
			c.share.review()
			c.passMarkers()
			// Sarama would repeat the refused commit until the next event finishes.
			if c.metadataRefused.Load() {
				c.save()
			}
			if seconds++; seconds%60 == 0 {
				c.reportDelay()
			}
		}
	}
}

// accept adds an event under the key that keeps it in order.
func (c *claim) accept(message *sarama.ConsumerMessage) {
	switch {
	case c.events.skip(message.Offset):
		c.save()
	case c.n == 1:
		c.start(c.events.add(&event{ConsumerMessage: message}))
	case len(message.Key) > 0:
		c.start(c.events.add(&event{ConsumerMessage: message, key: string(message.Key)}))
	default:
		c.acceptKeyless(message)
	}
}

// acceptKeyless lets the Unmarshaler set the key. While that fails, later events wait, because they may have the same key.
func (c *claim) acceptKeyless(message *sarama.ConsumerMessage) {
	attempt, err := c.decoder.decode(message)
	if err != nil {
		keyed := make(chan *event, 1)
		c.keyed = keyed
		c.handlers.Go(func() {
			if first := c.decoder.read(c.owned, message, c.logger); first != nil {
				keyed <- &event{ConsumerMessage: message, key: string(first.key), first: first}
			}
		})
		return
	}
	if len(attempt.key) == 0 {
		c.warnKeyless.Do(func() {
			c.logger.Info("kafkamessage: events without a key are processed one by one; set keys in the producer with kafka.NewWithPartitioningMarshaler", nil)
		})
	}
	c.start(c.events.add(&event{ConsumerMessage: message, key: string(attempt.key)}))
}

// start processes an event in the background, unless it is nil.
func (c *claim) start(e *event) {
	if e != nil {
		c.handlers.Go(func() { c.finished <- result{e, c.process(e)} })
	}
}

// settle marks what is finished. It returns the next event with the same key.
func (c *claim) settle(r result) (next *event) {
	next = c.events.end(r.event, r.succeeded)
	c.save()
	return next
}

const (
	waits  = "kafkamessage: an event still fails or runs; events with other keys go on"
	stands = "kafkamessage: the partition stands still behind an event that fails or runs; let a PoisonQueue take events that fail"
)

func (c *claim) reportDelay() {
	first, since := c.events.first()
	if since < time.Minute {
		return
	}
	text := waits
	if !c.events.hasRoom() {
		text = stands
	}
	c.logger.Error(text, nil, watermill.LogFields{"offset": first, "since": since.Round(time.Second).String()})
}

// leave waits for handlers that finish soon.
func (c *claim) leave() {
	c.events.stop()
	timeout := time.After(grace)
	for len(c.events.inProgress) > 0 {
		select {
		case r := <-c.finished:
			c.settle(r)
		case <-timeout:
			return
		}
	}
}
