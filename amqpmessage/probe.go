package amqpmessage

import (
	"context"
	"time"
)

// A consumer that finds a backlog probes it: it fetches one message, and re-registers with its full
// prefetch count if that message isn't near the queue's delivery limit.
//
// On a queue with a single active consumer, re-registering lets a waiting consumer (a standby) take
// over and overtake the probed message. So a standby pauses before it registers, and a probing
// consumer that has taken over waits for the previous one to finish.

const (
	// defaultStandbyPause is how long a standby waits before it registers, and so how long a single
	// active consumer has to finish its probe.
	defaultStandbyPause = time.Second

	// takeoverPollInterval is how often a consumer checks whether the one it took over from is
	// done.
	takeoverPollInterval = 100 * time.Millisecond
)

// probe fetches the first message of a backlog and accepts it, which raises the prefetch count if
// that's safe. This happens before Subscribe returns, because a service that stopped right after
// starting would otherwise return that message alone and put it out of order.
func (c *consumer) probe() error {
	if err := c.register(1); err != nil {
		return err
	}

	select {
	case delivery, ok := <-c.deliveries:
		if !ok {
			// The subscription will notice the interruption and resubscribe.
			return nil
		}

		c.probed = &delivery
		if !c.isPreviousConsumerBusy() {
			c.accept(delivery)
		}
	case <-time.After(c.standbyPause):
		// Another consumer may have taken the backlog. The prefetch count stays at one until a
		// message arrives.
	}
	return nil
}

// finishProbe accepts c.probed if probe couldn't, because the previous consumer was still busy. It
// runs before anything is dispatched, so it can read c.unsettled without the lock.
func (c *consumer) finishProbe(ctx context.Context) {
	isAccepted := len(c.unsettled) > 0
	if !isAccepted {
		c.awaitPreviousConsumer(ctx)
		c.accept(*c.probed)
	}
}

// awaitPreviousConsumer waits until c can process messages without overtaking the consumer that it
// took over from, if there is one.
func (c *consumer) awaitPreviousConsumer(ctx context.Context) {
	for !c.channel.IsClosed() && c.isPreviousConsumerBusy() {
		if !sleep(ctx, takeoverPollInterval) {
			return
		}
	}
}

// isPreviousConsumerBusy reports whether c has become the single active consumer while the previous
// one still has a message. That happens when two instances start at the same instant: both probe,
// and the second takes over when the first re-registers.
func (c *consumer) isPreviousConsumerBusy() bool {
	if !hasSingleActiveConsumer(c.config) || c.probeStartedAt.IsZero() {
		return false
	}

	queue, err := c.connection.inspectQueue(c.queue)
	if err != nil {
		// Risk overtaking the previous consumer, since a lasting error would otherwise block the
		// queue forever.
		return false
	}

	// A quorum queue doesn't count standbys, but it does count the previous consumer until that
	// consumer has settled its message.
	return queue.Consumers > 1
}

// mayHaveStandby reports whether a standby that started after c's probe could have finished its
// pause and registered by now, allowing a 10% margin. If c didn't probe, probeStartedAt is the zero
// time, so the pause counts as over.
func (c *consumer) mayHaveStandby() bool {
	return hasSingleActiveConsumer(c.config) && time.Since(c.probeStartedAt) >= c.standbyPause*9/10
}
