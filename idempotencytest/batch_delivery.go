package idempotencytest

import (
	"sync"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
	"github.com/watermill-idempotency/idempotency/internal/core/batch"
)

// deliveryMode says how a [batchTest] delivers its two events.
type deliveryMode int

const (
	oneByOne deliveryMode = iota
	inBatch
)

// playPair delivers both events under the given scenario. If the service crashes, a new instance
// gets them again one by one.
func (b *batchTest) playPair(mode deliveryMode, sc scenario) *run {
	s := b.prepareForPair(b.pair, sc)
	defer func() { s.stop() }() // A crash replaces s.

	firstRecorder := s.recorder
	r := s.run
	r.resetForBatchTest(b.kind, sc)

	for _, sub := range s.subscriptionsFor(b.pair.first) {
		r.reply = b.sendPair(s, sub, mode)
		if r.reply != acked {
			break
		}
	}
	s.recorder.WaitUntilQuiet(b.quietPeriod)

	if s.hasCrashed() {
		s.stop()
		s = b.startService(r)

		s.recorder.StartEvent(b.pair.index, proxy.Fault{})
		s.deliverUntilAcked(b.pair.first)
		r.reply = s.deliverUntilAcked(b.pair.second)
		s.recorder.WaitUntilQuiet(b.quietPeriod)
	}

	r.statements = firstRecorder.Recorded()
	r.finishWithOutput(b.readTables())
	return r
}

// sendPair sends both events to one subscription. The second goes out as soon as the first is
// waiting in a batch or, if no batch forms, once the first has its reply. The result is acked only
// if both events were.
func (b *batchTest) sendPair(s *Service, sub subscription, mode deliveryMode) reply {
	joinedBatch := make(chan struct{})
	var probe *batch.Probe
	if mode == inBatch {
		probe = &batch.Probe{
			Size:   2,
			OnJoin: sync.OnceFunc(func() { close(joinedBatch) }),
			Around: s.observeBatch,
		}
	}

	var firstReply reply
	firstDone := make(chan struct{})
	go func() {
		firstReply = s.send(sub, b.pair.first, probe)
		close(firstDone)
	}()

	select {
	case <-joinedBatch:
	case <-firstDone:
	}

	// A batch uses the probe of its first message, so the second needs none.
	secondReply := s.send(sub, b.pair.second, nil)

	<-firstDone
	if firstReply != acked {
		return nacked
	}
	return secondReply
}
