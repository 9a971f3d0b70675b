package swarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
)

// stormUnits is the length of the storm.
const stormUnits = 40

// storm sends the traffic while faults strike and the person acts.
func (r *run) storm() {
	r.isStormy.Store(true)
	ctx, cancel := context.WithTimeout(r.t.Context(), stormUnits*r.unit)
	defer cancel()
	var actors sync.WaitGroup
	// every calls do with one of the features, about once in so many units, if that feature is on.
	every := func(units time.Duration, do func(*feature), features ...*feature) {
		random := dice(r.seed, "every", features[0].name)
		actors.Go(func() {
			for sleep(ctx, time.Duration(random.Int64N(int64(2*units*r.unit)))) == nil {
				if f := pick(random, features); r.has(f) {
					do(f)
				}
			}
		})
	}
	every(4, r.replaceInstance, restarts, restarts, crashes)
	every(3, func(*feature) { r.broker.rebalance() }, rebalances)
	every(8, func(*feature) { r.broker.loseAcks() }, lostAcks)
	every(6, r.beginOutage, databaseOutage, badPublisher, badProvider)
	every(1, r.person.act, retryByHand, retryByHand, discard, correct, skip, settle, purge)
	r.sendTraffic()
	actors.Wait()
	r.isStormy.Store(false)
}

// replaceInstance starts a new instance while the old one stops. A crash cuts the old one off from all other systems first.
func (r *run) replaceInstance(how *feature) {
	i := r.below(len(r.instances))
	old := r.instances[i]
	r.use(how)
	r.note(old.name, kind(how.name), "", "")
	if how == crashes {
		old.kill()
		r.note(old.name, disconnected, old.name, "")
	}
	r.stopping.Go(old.stop)
	r.instances[i] = r.start()
}

// beginOutage takes a system down. A few simulated outages outlast the longest hold of a message.
func (r *run) beginOutage(f *feature) {
	length := r.unit * []time.Duration{1, 1, 1, 1, 2, 2, 2, 5, 12, 30}[r.below(10)]
	if !r.hasRealClock() && r.below(100) == 0 {
		length = 16 * time.Minute
	}
	r.takeDown(f, length)
	<-time.After(length)
}

func (r *run) takeDown(f *feature, length time.Duration) {
	r.note("storm", kind(f.name), "", fmt.Sprint("down for ", length))
	r.mu.Lock()
	defer r.mu.Unlock()
	r.downUntil[f] = time.Now().Add(length)
}

// isDown reports whether the system of a feature has an outage.
func (r *run) isDown(f *feature) bool {
	r.mu.Lock()
	isDown := time.Now().Before(r.downUntil[f])
	r.mu.Unlock()
	if isDown {
		r.useFault(f)
	}
	return isDown
}

// strikes reports true once in so many calls during the storm, if the feature is on.
func (r *run) strikes(f *feature, oneIn int) bool {
	strikes := r.has(f) && r.isStormy.Load() && r.below(oneIn) == 0
	if strikes {
		r.useFault(f)
	}
	return strikes
}

func (r *run) useFault(f *feature) {
	if r.use(f); f == cuts || f == lostCommits || f == freezes || f == databaseOutage {
		r.use(badDatabase)
	}
}

// fate is what the network does to a statement.
type fate uint8

const (
	arrives fate = iota
	// The connection breaks before the database has the statement, or before its answer arrives.
	losesRequest
	losesAnswer
)

// fateOf delays a statement, and decides whether its connection breaks.
func (p *process) fateOf(ctx context.Context, statement []byte) (f fate) {
	if !p.isExposed.Load() {
		return arrives
	}
	statement = bytes.ToLower(statement)
	isCommit := bytes.Count(statement, []byte("commit")) > bytes.Count(statement, []byte("committed"))
	switch p.delay(ctx); {
	case p.strikes(freezes, 300):
		// The time is longer than the leases of parking and of the outbox.
		p.note(p.name, "freezes", "", "")
		_ = sleep(ctx, 12*time.Second)
	case isCommit && p.strikes(lostCommits, 4):
		// The delay lets others rely on the COMMIT that is under way.
		_ = sleep(ctx, p.upTo(p.unit/5))
		f = losesRequest + fate(p.below(2))
	case p.strikes(cuts, 40):
		f = losesRequest + fate(p.below(2))
	}
	if p.isCutOff() {
		return losesRequest
	}
	if f != arrives {
		p.note(p.name, "loses a connection", "", fmt.Sprintf("in a COMMIT: %t, executed: %t", isCommit, f == losesAnswer))
	}
	return f
}

// delay is the lag of the network in one direction.
func (p *process) delay(ctx context.Context) {
	if p.strikes(lag, 6) {
		_ = sleep(ctx, p.upTo(p.unit/10))
	} else if p.strikes(lag, 200) {
		_ = sleep(ctx, p.upTo(2*p.unit))
	}
}

func (p *process) isCutOff() bool {
	return p.alive.Err() != nil || p.isExposed.Load() && p.isDown(databaseOutage)
}

// publisher adds messages to the history, with their topic as the kind. It can fail before or after that.
type publisher struct{ *process }

func (publisher) Close() error { return nil }

func (p publisher) Publish(topic string, msgs ...*message.Message) error {
	for _, msg := range msgs {
		if p.alive.Err() != nil || p.isDown(badPublisher) || p.strikes(badPublisher, 8) {
			return errors.New("the broker is away")
		}
		if k := kind(topic); k == deadLetter {
			p.note(p.name, k, msg.Metadata[middleware.PoisonedHandlerKey]+"/"+msg.UUID, msg.Metadata[middleware.ReasonForPoisonedKey])
		} else {
			p.note(p.name, k, string(msg.Payload), msg.UUID)
		}
		p.use(map[kind]*feature{deadLetter: poisonQueue, returned: returns, forwarded: usesOutbox, audited: leftOut}[kind(topic)], onePublisher)
		if p.strikes(badPublisher, 12) {
			return errors.New("the broker did not answer")
		}
	}
	return nil
}
