package outbox

import (
	"sync"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

const (
	// maxSharedRejections is how often a message can be rejected along with others before it's sent alone.
	maxSharedRejections = 4

	// widenInterval is how long it takes for a topic's limit to double again.
	widenInterval = 5 * time.Second

	// gatePatience is how long a message waits for calls that are in flight. The client has sent their
	// batches by then, so they're only slow, or hanging on another partition.
	gatePatience = outboxes.FreshFor / 2

	// maxWaitingAtGate leaves senders for the other topics while one's batches are being rejected.
	maxWaitingAtGate = defaultSenders / 2
)

// topicGates keeps one message's rejection from being blamed on others.
//
// Kafka's client puts concurrent messages for a partition into one batch, which the broker accepts or
// rejects as a whole. A batch can be too large although each of its messages would fit, or have a single
// bad message. Either way, halving the number of the topic's messages in flight gets the healthy ones
// through. A message only counts as failed once it has been rejected on its own.
//
// The zero value is ready to use, and safe for concurrent use.
type topicGates struct {
	// mu guards byTopic and its gates.
	mu      sync.Mutex
	byTopic map[string]*topicGate
}

// topicGate limits one topic's messages in flight.
type topicGate struct {
	// turn is held by the first of the waiting messages, which left wakes.
	turn chan struct{}
	left chan struct{}

	// users counts the messages that are waiting or in flight.
	users int

	// inFlight counts the messages that have entered since the gate last lost its patience, which
	// increments epoch. hasLoner is set if that's one which goes alone.
	inFlight int
	epoch    int
	hasLoner bool

	// entered and exited count all the messages that have ever done so.
	entered, exited int

	// limit was set at limitedAt. It's zero if the broker hasn't rejected a batch.
	limit     int
	limitedAt time.Time
}

// gatePass describes a gate at the time when a message entered it.
type gatePass struct {
	topic     string
	gate      *topicGate
	goesAlone bool

	epoch, exited, limit int
}

// enter waits until a message may be published. Call leave afterwards, unless it returns false
// because too many messages are waiting already.
func (g *topicGates) enter(topic string, goesAlone bool) (_ gatePass, ok bool) {
	gate := g.join(topic, goesAlone)
	if gate == nil {
		return gatePass{}, false
	}
	pass := gatePass{topic: topic, gate: gate, goesAlone: goesAlone}

	gate.turn <- struct{}{}
	defer func() { <-gate.turn }()

	var giveUp <-chan time.Time
	for isOverdue := false; !g.tryEnter(&pass, isOverdue); {
		if giveUp == nil {
			giveUp = time.After(gatePatience)
		}

		select {
		case <-gate.left:
		case <-giveUp:
			isOverdue = true
		}
	}
	return pass, true
}

func (g *topicGates) join(topic string, goesAlone bool) *topicGate {
	g.mu.Lock()
	defer g.mu.Unlock()

	gate := g.byTopic[topic]
	if gate == nil {
		if g.byTopic == nil {
			g.byTopic = make(map[string]*topicGate)
		}
		gate = &topicGate{turn: make(chan struct{}, 1), left: make(chan struct{}, 1)}
		g.byTopic[topic] = gate
	}

	waiting := gate.users - (gate.entered - gate.exited)
	if waiting >= maxWaitingAtGate && (goesAlone || gate.currentLimit() < multiplexedSenders) {
		return nil
	}

	gate.users++
	return gate
}

func (g *topicGates) tryEnter(pass *gatePass, isOverdue bool) bool {
	g.mu.Lock()
	defer g.mu.Unlock()

	gate := pass.gate
	if isOverdue {
		gate.inFlight, gate.hasLoner = 0, false
		gate.epoch++
	}

	limit := gate.currentLimit()
	if gate.hasLoner || gate.inFlight >= limit || pass.goesAlone && gate.inFlight > 0 {
		return false
	}

	gate.entered++
	pass.epoch, pass.exited, pass.limit = gate.epoch, gate.exited, limit
	gate.inFlight++
	gate.hasLoner = pass.goesAlone
	return true
}

// leave takes the publisher's result, and reports whether it's a rejection that another message may
// have caused.
func (g *topicGates) leave(pass gatePass, err error) (isShared bool) {
	isRejected := err != nil && compat.IsBatchRejection(err)

	g.mu.Lock()
	defer g.mu.Unlock()

	// Overdue calls count too, since the client batches them again after an outage.
	gate := pass.gate
	overlapping := gate.entered - pass.exited
	gate.exited++
	isShared = isRejected && overlapping > 1 && !pass.goesAlone

	if isShared {
		// Going by the limit at entry halves it once for a whole batch, rather than for each message.
		gate.limit = max(1, min(gate.currentLimit(), pass.limit/2, overlapping/2))
		gate.limitedAt = time.Now()
	} else if isRejected {
		// The batches were rejected for this message, and not for their size.
		gate.limit = 0
	}

	if pass.epoch == gate.epoch {
		gate.inFlight--
		gate.hasLoner = false
		notify(gate.left)
	}

	gate.users--
	if gate.users == 0 && gate.currentLimit() == multiplexedSenders {
		delete(g.byTopic, pass.topic)
	}
	return isShared
}

func (g *topicGate) currentLimit() int {
	if g.limit == 0 {
		return multiplexedSenders
	}

	limit := g.limit
	for waited := time.Since(g.limitedAt); waited >= widenInterval && limit < multiplexedSenders; waited -= widenInterval {
		limit *= 2
	}
	return min(limit, multiplexedSenders)
}
