package swarm

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

// violation is a broken rule.
type violation struct {
	rule, problem string
	subjects      []string
}

// judge waits until the service is at rest and all rules hold, and ends the run if they do not. It calls help before each look.
// A look may come too early, but the last one follows the shutdown.
func (r *run) judge(help func()) {
	var violations []violation
	if r.await(r.patience, func() bool {
		help()
		violations = r.look().violations()
		return len(violations) == 0
	}) {
		return
	}
	// One example of each rule is enough.
	slices.SortStableFunc(violations, func(a, b violation) int { return strings.Compare(a.rule, b.rule) })
	for _, v := range slices.CompactFunc(violations, func(a, b violation) bool { return a.rule == b.rule }) {
		r.breakRule(v.rule, v.problem, v.subjects...)
	}
	r.t.FailNow()
}

func (r *run) breakRule(rule, problem string, subjects ...string) {
	r.t.Errorf("broken rule: %s\n%s\n%s", rule, problem, r.story(subjects...))
}

// snapshot is what the database has committed.
type snapshot struct {
	*run
	// committed has the subjects of the effects, in their order.
	committed []string
	// unacked has the subjects that the broker still had when the snapshot began.
	unacked []string
	parked  []parking.Event
	courses map[string]*course
}

// course is what has become of an event in one handler.
type course struct {
	*run
	*event
	subject string
	effects []effect
	parked  []parking.Event
	// stock has the role of each message that has taken effect in the next handler.
	stock []string
	// notices counts the rows that the handler has written for followers.
	notices int
	// lastSteps has the run of each row that the last step of an event with a slip has written.
	lastSteps []string
	// isDropped reports whether a person's discard or skip has taken the place of the claim.
	isClaimed, isDropped           bool
	hasStoredMessages, hasOpenCall bool
}

func (r *run) look() *snapshot {
	// The broker comes first, or an event that is parked and acked in between would be seen in neither place.
	s := &snapshot{run: r, unacked: r.broker.unacked(), parked: r.person.parkedEvents(), courses: map[string]*course{}}
	openCalls := r.person.openCalls()
	for _, handler := range r.handlers {
		for _, e := range r.events {
			c := &course{run: r, event: e, subject: handler + "/" + e.id}
			c.hasOpenCall = slices.ContainsFunc(openCalls, func(call idempotency.CallRecord) bool { return call.Key == e.payment })
			s.courses[c.subject] = c
		}
	}
	for _, e := range s.parked {
		if c := s.courses[subjectOf(e)]; c != nil {
			c.parked = append(c.parked, e)
		}
	}
	for _, row := range r.person.query("select subject, run, payload, receipt, line, earlier, failed_run from effect order by n") {
		c := s.courses[row[0]]
		s.committed = append(s.committed, c.subject)
		c.effects = append(c.effects, effect{row[0], strings.TrimSuffix(row[1], replaySuffix), row[2], row[3], row[4], must(strconv.Atoi(row[5])), row[6]})
	}
	for _, row := range r.person.query("select subject from notice") {
		s.courses[row[0]].notices++
	}
	for _, row := range r.person.query("select subject, run from last_step") {
		s.courses[row[0]].lastSteps = append(s.courses[row[0]].lastSteps, strings.TrimSuffix(row[1], replaySuffix))
	}
	for _, row := range r.person.query("select subject, role from stock") {
		s.courses[row[0]].stock = append(s.courses[row[0]].stock, row[1])
	}
	for _, row := range r.person.query("select " + subjectColumn + ", topic from idempotency_claim") {
		if c := s.courses[row[0]]; c != nil {
			c.isDropped = strings.HasPrefix(row[1], "(discarded)")
			c.isClaimed = !c.isDropped
		}
	}
	for _, row := range r.person.query("select " + subjectColumn + " from idempotency_produced_message") {
		if c := s.courses[row[0]]; c != nil {
			c.hasStoredMessages = true
		}
	}
	return s
}

func (s *snapshot) violations() (found []violation) {
	if subjects := s.unfinished(); len(subjects) > 0 {
		return []violation{{comesToRest, fmt.Sprint("unfinished: ", subjects), subjects[:1]}}
	}
	for rule, holds := range eventRules {
		for _, c := range s.courses {
			if !holds(c) {
				found = append(found, violation{rule, fmt.Sprintf("%s has the effects %v", c.subject, c.effects), []string{c.subject, c.payment}})
			}
		}
	}
	for rule, find := range serviceRules {
		if problem, subjects := find(s); problem != "" {
			found = append(found, violation{rule, problem, subjects})
		}
	}
	return found
}

// isBlocked reports whether an earlier event of the same ordering key is stuck.
func (s *snapshot) isBlocked(e parking.Event) bool {
	return slices.ContainsFunc(s.parked, func(other parking.Event) bool {
		return other.State == parking.Stuck && other.SubscriberID == e.SubscriberID && other.Key == e.Key
	})
}

func (c *course) isDone() bool { return len(c.effects) > 0 }

// isNewlyDone leaves out the events from before the run.
func (c *course) isNewlyDone() bool { return c.isDone() && c.age == 0 }

// arrivals returns the handler's messages that have reached the broker, including duplicates.
func (c *course) arrivals() []entry {
	return slices.Concat(c.find(returned, c.subject), c.find(forwarded, c.subject), c.find(delayed, c.subject))
}

// hasPublished reports whether all immediate messages that the committed run has sent on one way
// have reached the broker.
func (c *course) hasPublished(way kind) bool { return c.hasPublishedBefore(way, math.MaxInt) }

// hasPublishedBefore is [course.hasPublished] at the time of an entry of the history.
func (c *course) hasPublishedBefore(way kind, number int) bool {
	return !slices.ContainsFunc(c.roles(c.event, way), func(role string) bool {
		return !slices.ContainsFunc(c.find(way, c.subject), func(e entry) bool { return e.role == role && e.number < number })
	})
}

func (c *course) isOfCommittedRun(e entry) bool { return c.isDone() && e.detail == c.effects[0].run }

func (c *course) startOfCommittedRun() entry {
	starts := c.find(started, c.subject)
	return starts[slices.IndexFunc(starts, c.isOfCommittedRun)]
}

// outboxKey returns the ordering key of the event's messages in the outbox. Without WithKey, all
// messages share the empty one.
func (c *course) outboxKey() string {
	if c.setup[usesOutbox] != "keyed" {
		return ""
	}
	return c.key
}

func (c *course) hasFailedWith(cause error) bool {
	// The observer does not learn of a parked event whose messages are refused, so the error in the table counts as well.
	return slices.ContainsFunc(slices.Concat(c.find(failed, c.subject), c.find(stuck, c.subject)), func(e entry) bool { return e.blames(cause) })
}
