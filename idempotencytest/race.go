package idempotencytest

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// race is an event and its rival, which has another ID.
type race struct {
	*proof
	// index is the place of the event among those of Run. The earlier ones are delivered before the race.
	index        int
	event, rival *message.Message
	// isNamed is true if [Service.RaceWith] has asked for the race. Otherwise, the rival is a copy of the event.
	isNamed bool
}

// sequence is the result of two events, one after the other.
type sequence struct {
	// content is nil unless both were acked.
	content content
	// sharedID is the ID of the first event if a handler did not get the second as a new one.
	sharedID string
	// isNew is true if any handler got the second event.
	isNew bool
	// run has the statements of the first event, and the errors of both.
	run      *run
	duration time.Duration
}

// findRace holds an event before each of its statements but the first, while the service processes a rival.
func (p *proof) findRace(index int) *finding {
	points := p.baseline.racePoints(index)
	// One write and its COMMIT leave no gap for a rival.
	if len(points) < 2 || len(points) == 2 && !readingSQL.MatchString(points[0].text) {
		return nil
	}
	event := p.events[index]
	rivals := []*message.Message{rivalOf(event)}
	hasReachedAll, hasFailed := false, false
	for i := 0; i < len(rivals); i++ {
		r := race{proof: p, index: index, event: event, rival: rivals[i]}
		inOrder := r.playInOrder(event, r.rival, false)
		if i == 0 && inOrder.sharedID != "" {
			rivals = append(rivals, guessRivals(event, inOrder.sharedID)...)
		}
		if !inOrder.isNew {
			continue
		}
		if inOrder.content == nil {
			hasFailed = true
			continue
		}
		if f := r.try(points, inOrder); f != nil {
			return f
		}
		hasReachedAll = hasReachedAll || inOrder.sharedID == ""
	}
	switch scenario := fmt.Sprintf("two events at once with event %d", index+1); {
	case hasFailed:
		p.untried(scenario, "a second event with the same content fails")
	case !hasReachedAll:
		p.untried(scenario, "Run cannot give a copy another event ID")
	}
	return nil
}

// findRaceWith races the last event with one that the user has named. Each of them is held in turn, because their statements differ.
func (p *proof) findRaceWith(partner *message.Message) *finding {
	last := len(p.events) - 1
	r := race{proof: p, index: last, event: p.events[last], rival: partner, isNamed: true}
	inOrder := r.playInOrder(r.event, r.rival, false)
	if inOrder.content.claims() <= p.baseline.content.claims() {
		f := &finding{promise: "the event of RaceWith is never processed", cause: inOrder.run.lastError()}
		if !inOrder.isNew && len(inOrder.run.allErrors()) == 0 && inOrder.run.refusal == "" {
			f.cause = "no protected handler got it; check its topic, name its handler in Install, and give it an event ID of its own"
		}
		return f
	}
	if f := r.try(inOrder.run.racePoints(last), inOrder); f != nil {
		return f
	}
	r.event, r.rival = r.rival, r.event
	if inOrder = r.playInOrder(r.event, r.rival, false); inOrder.content == nil {
		p.untried("the event of RaceWith first", oppositeOrder)
		return nil
	}
	return r.try(inOrder.run.racePoints(last), inOrder)
}

const oppositeOrder = "the events fail in the opposite order"

// racePoints returns the statements of an event's handlers, and its COMMIT.
func (r *run) racePoints(event int) []statement {
	return slices.DeleteFunc(r.crashPoints(), func(st statement) bool { return st.point.event != event || !st.inHandler && !st.inEvent })
}

// try requires that the two events at once leave the same as in one of the two orders.
func (r race) try(points []statement, inOrder sequence) *finding {
	for _, st := range points[min(1, len(points)):] {
		atOnce, obstacle := r.playAtOnce(st.point, inOrder.duration)
		if atOnce != nil {
			rows, why := r.unexplained(atOnce, inOrder)
			obstacle = cmp.Or(obstacle, why)
			if len(rows) > 0 {
				return &finding{promise: "two events at once leave what they never leave one after the other", rows: rows, cause: r.explain(st) + orMemory}
			}
		}
		if obstacle != "" {
			r.untried(fmt.Sprintf("two events at once before %q", st.short()), obstacle)
		}
	}
	return nil
}

// explain returns the cause and the cure of a race in which the rival came before the statement.
func (r race) explain(st statement) string {
	if r.isNamed {
		return fmt.Sprintf("the other event came before %q; the whole handler is one transaction, so the two events did not see each other's writes; "+
			`let both first lock a row that they share, such as the order, with "for update" (on MySQL at Read Committed), or use Serializable; `+
			"the row must exist already; see docs/guides/one-transaction.md", st.short())
	}
	return fmt.Sprintf("another event came before %q and changed what the handler had read; "+
		`lock the row with "for update", or let the database calculate; if the row may not exist yet, use an upsert`, st.short())
}

// unexplained returns the rows that neither order of the events leaves, or why it cannot compare them.
func (r race) unexplained(atOnce content, inOrder sequence) (rows []difference, obstacle string) {
	if len(r.ignored.differ(inOrder.content, atOnce)) == 0 {
		return nil, ""
	}
	reversed := r.playInOrder(r.rival, r.event, false).content
	if reversed == nil {
		return nil, oppositeOrder
	}
	if len(r.ignored.differ(reversed, atOnce)) == 0 {
		return nil, ""
	}
	// Only a second event may write a time, a random value or a generated ID, such as updated_at.
	awaitNextSecond(time.Now())
	r.ignored.learn(inOrder.content, r.playInOrder(r.event, r.rival, true).content)
	r.ignored.learn(reversed, r.playInOrder(r.rival, r.event, true).content)
	if len(r.ignored.differ(inOrder.content, atOnce)) == 0 {
		return nil, ""
	}
	return r.ignored.differ(reversed, atOnce), ""
}

// prepare starts the service and delivers the earlier events.
func (r race) prepare(f fault, advancesIDs bool) *Service {
	r.check(r.db.restore(advancesIDs))
	s := r.startService(newRun())
	for _, event := range r.events[:r.index] {
		s.deliverUntilAcked(event)
	}
	s.statements.record(r.index, f)
	return s
}

func (r race) playInOrder(first, second *message.Message, advancesIDs bool) (result sequence) {
	s := r.prepare(fault{}, advancesIDs)
	defer s.stop()
	result.run = s.run
	began := time.Now()
	earlier := len(s.run.handledKeys())
	if s.deliver(first) != acked {
		return result
	}
	s.run.statements = s.statements.list()
	firstKeys := s.run.handledKeys()[earlier:]
	reply := s.deliver(second)
	result.duration = time.Since(began)
	secondKeys := s.run.handledKeys()[earlier+len(firstKeys):]
	for _, key := range firstKeys {
		if !slices.ContainsFunc(secondKeys, func(k idempotency.Key) bool { return k.SubscriberID == key.SubscriberID }) {
			result.sharedID = key.EventID
		}
	}
	result.isNew = len(secondKeys) > 0
	if reply == acked {
		s.statements.settle(r.quiet)
		result.content = r.outcome(s)
	}
	return result
}

// playAtOnce delivers the rival while the event is held. It returns the tables if both were processed, and an obstacle
// unless the rival got as far as the database allowed.
func (r race) playAtOnce(at crashPoint, usual time.Duration) (_ content, obstacle string) {
	f := fault{at: at, trouble: hold, reached: make(chan struct{}), release: make(chan struct{})}
	s := r.prepare(f, false)
	defer s.stop()
	replies := make(chan reply, 2)
	go func() { replies <- s.deliverUntilAcked(r.event) }()
	select {
	case <-f.reached:
	case <-replies:
		close(f.release)
		return nil, notRepeated
	}
	handled := len(s.run.handledKeys())
	go func() { replies <- s.deliverUntilAcked(r.rival) }()
	isDoneOrBlocked := poll(min(2*time.Second+4*usual, patience/2), func() bool {
		return len(replies) > 0 || r.db.isWaiting(s.statements.isSlow(300*time.Millisecond+2*usual))
	})
	haveMet := len(s.run.handledKeys()) > handled
	close(f.release)

	switch one, other := <-replies, <-replies; {
	case !haveMet:
		return nil, "the second handler did not start; allow two connections and two events at a time"
	case one != acked || other != acked:
		return nil, "one of them was not processed; see the log of the service"
	}
	s.statements.settle(r.quiet)
	if !isDoneOrBlocked {
		obstacle = "the second handler neither finished nor waited for the database"
	}
	return r.outcome(s), obstacle
}

// outcome returns the tables. A named race gets three more, because a step that neither event took may show nowhere else.
// It may only publish a message, have an effect, or fill an ignored column such as shipped_at.
func (r race) outcome(s *Service) content {
	c := r.read()
	s.run.mu.Lock()
	defer s.run.mu.Unlock()
	s.run.content = c
	if r.isNamed {
		c["(null)"] = listOf("column", r.mayDiffer.nulls(c))
		c["(published)"] = listOf("topic", topics(append(c.unforwarded(), s.run.published...)))
		c["(effects)"] = listOf("effect", s.run.effects)
	}
	return c
}

// poll reports whether the condition comes to hold within the limit.
func poll(limit time.Duration, condition func() bool) bool {
	ticker, timeout := time.NewTicker(2*time.Millisecond), time.After(limit)
	defer ticker.Stop()
	for !condition() {
		select {
		case <-ticker.C:
		case <-timeout:
			return false
		}
	}
	return true
}
