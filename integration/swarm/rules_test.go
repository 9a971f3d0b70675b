package swarm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

// eventRules hold for each event and handler whenever the service is at rest.
var eventRules = map[string]func(c *course) bool{
	"No event takes effect twice": func(c *course) bool { return len(c.effects) <= 1 },
	"No event is lost": func(c *course) bool {
		waitsForAPerson := len(c.parked) > 0 || c.saw(deadLetter, c.subject)
		return c.isDone() || c.isDropped || waitsForAPerson && !c.isRepaired.Load()
	},
	"Claim and effect commit together": func(c *course) bool {
		return c.isDone() == c.isClaimed || c.age > retentionPeriod
	},
	"A failed run commits nothing": func(c *course) bool {
		return !slices.ContainsFunc(c.find(spoilt, c.subject), c.isOfCommittedRun)
	},
	"An instance starts no event that it can no longer ack": func(c *course) bool { return !c.saw(startedLate, c.subject) },

	"No payment is made twice": func(c *course) bool { return len(c.find(charged, c.payment)) <= 1 },
	"An effect has the receipt of its payment": func(c *course) bool {
		return !c.isDone() || c.effects[0].receipt == c.payment && (c.payment == "" || c.saw(charged, c.payment))
	},
	"A deployment leaves no uncertain call": func(c *course) bool {
		return c.mayBeUncertain() || !c.hasOpenCall && !c.hasFailedWith(idempotency.ErrUncertain)
	},

	"Only the committed run publishes and runs AfterCommit": func(c *course) bool {
		outputs := slices.Concat(c.find(returned, c.subject), c.find(forwarded, c.subject), c.find(ranAfterCommit, c.subject))
		return !slices.ContainsFunc(outputs, func(e entry) bool { return !c.isOfCommittedRun(e) })
	},
	// After a crash, returned messages can stay stored for 16 minutes. Only a simulated run waits for that.
	"No returned message is lost": func(c *course) bool {
		mayWait := c.hasStoredMessages && (c.hasRealClock() || !c.isRepaired.Load())
		return !c.has(returns) || !c.isNewlyDone() || c.saw(returned, c.subject) || mayWait || c.saw(dropping, c.subject)
	},
	"No message of the outbox is lost": func(c *course) bool {
		return !c.has(usesOutbox) || !c.isNewlyDone() || c.saw(forwarded, c.subject)
	},
	// The doc comment of AfterCommit admits that a crash or a COMMIT without an answer can skip it.
	"AfterCommit and the observer learn of a commit once": func(c *course) bool {
		isOnce := func(k kind) bool {
			n := len(c.find(k, c.subject))
			return n == 1 && c.isNewlyDone() || n == 0 && (!c.isNewlyDone() || c.hasUsed(crashes, badDatabase))
		}
		return isOnce(processed) && (!c.has(afterCommit) || isOnce(ranAfterCommit))
	},

	"With parking, no event becomes a dead letter": func(c *course) bool { return !c.has(parks) || !c.saw(deadLetter, c.subject) },
	"A healthy event needs no person": func(c *course) bool {
		return !c.saw(deadLetter, c.subject) && !c.saw(stuck, c.subject) || c.mayFail()
	},
	"Only a twin is a conflict": func(c *course) bool { return c.hasTwin() || !c.hasFailedWith(idempotency.ErrConflict) },
	"A twin does not overtake its parked original": func(c *course) bool {
		return !c.isDone() || c.effects[0].payload != twin || !c.has(parks) || !c.keepsOrder() || c.saw(dropping, c.subject)
	},

	"Only a person drops an event": func(c *course) bool { return !c.isDropped || c.saw(dropping, c.subject) || c.age > retentionPeriod },
	// A person may also discard a twin, or the messages of an event that has committed.
	"A dropped event takes no effect": func(c *course) bool {
		return !c.isNewlyDone() || c.hasTwin() || !slices.ContainsFunc(c.find(dropped, c.subject), func(e entry) bool {
			return e.detail == "0" || !c.has(returns)
		})
	},
	"A corrected event takes effect as corrected": func(c *course) bool {
		return !c.isDone() || !c.saw(corrected, c.subject) || c.effects[0].payload == correction || c.hasTwin()
	},
}

// serviceRules return what is wrong with the service as a whole, and the subjects that it concerns.
var serviceRules = map[string]func(s *snapshot) (problem string, subjects []string){
	"The events of an ordering key take effect in order": func(s *snapshot) (string, []string) { return s.findOvertaking(s.committed) },
	"The outbox keeps the order of an ordering key": func(s *snapshot) (string, []string) {
		var sent []string
		for _, e := range s.all(forwarded) {
			sent = append(sent, e.subject)
		}
		return s.findOvertaking(sent)
	},
	"Hot rows count each effect once": func(s *snapshot) (string, []string) {
		if want := len(slices.DeleteFunc(slices.Clone(s.committed), func(subject string) bool { return s.eventOf(subject).age > 0 })); s.has(hotRows) {
			return unless(s.person.query("select sum(n) from total")[0][0] == strconv.Itoa(want), "the total is not ", want), nil
		}
		return "", nil
	},
	"Parking counts its events": func(s *snapshot) (string, []string) {
		counted := s.person.query("select coalesce(sum(events), 0) from idempotency_parked_name")[0][0]
		return unless(counted == strconv.Itoa(len(s.parked)), "it counts ", counted, " of ", len(s.parked)), nil
	},
	"A handler that is left out gets each event at least once": func(s *snapshot) (string, []string) {
		written := slices.Concat(s.person.query("select subject from audit")...)
		for _, e := range s.events {
			subject := leftOutHandler + "/" + e.id
			isDone, waitsForAPerson := slices.Contains(written, subject) && s.saw(audited, subject), s.saw(deadLetter, subject) && !s.isRepaired.Load()
			if s.has(leftOut) && e.age == 0 && !isDone && !waitsForAPerson {
				return subject + " lacks its row or its message", []string{subject}
			}
		}
		return "", nil
	},
	"A handler that is left out has no claims and nothing parked": func(s *snapshot) (string, []string) {
		claims := s.person.query("select event_id from idempotency_claim where subscriber_id = '" + leftOutHandler + "'")
		hasParked := slices.ContainsFunc(s.parked, func(e parking.Event) bool { return e.SubscriberID == leftOutHandler })
		return unless(len(claims) == 0 && !hasParked, "claims: ", claims, ", has parked events: ", hasParked), nil
	},
	"A restart is not taken for a rename": func(s *snapshot) (string, []string) {
		isWarned := slices.ContainsFunc(s.all("logs"), func(e entry) bool { return strings.Contains(e.detail, "the subscriber ID is new") })
		return unless(!isWarned, "the log says that a subscriber ID is new"), nil
	},
	"An instance at rest is healthy": func(s *snapshot) (string, []string) {
		var err error
		for _, in := range s.instances {
			err = errors.Join(err, in.idem.Health())
		}
		return unless(err == nil, err), nil
	},
	"No mistake in the wiring is reported": func(s *snapshot) (string, []string) {
		return strings.Join(slices.DeleteFunc(idempotency.WiringMistakes(), func(line string) bool {
			// All instances share one process, which looks like two handlers on one subscription, or two forwarders of one outbox.
			isOfSharedProcess := strings.Contains(line, "so each gets only a part") || strings.Contains(line, "has two publishers")
			// The stores' documentation asks for one connection more than there are messages in flight.
			isOfSmallPool := s.has(smallPool) && strings.Contains(line, "waits for itself")
			return isOfSharedProcess || isOfSmallPool
		}), "\n"), nil
	},
}

func unless(holds bool, problem ...any) string {
	if holds {
		return ""
	}
	return fmt.Sprint(problem...)
}

// mayBeUncertain reports whether something has happened after which docs/guides/payments.md leaves a call to a person.
func (c *course) mayBeUncertain() bool {
	return c.saw(unanswered, c.payment) || c.hasUsed(crashes, badDatabase)
}

// mayFail reports whether the manual lets the event become a dead letter, or stay parked until a person acts.
func (c *course) mayFail() bool {
	isAtFault := c.flaw != nil && c.flaw != unavailable || c.hasTwin() || c.age > replayHorizon
	// These three cases are in payments.md, produced-messages.md and production.md.
	hasNoAnswer := c.saw(unanswered, c.payment) || c.hasFailedWith(idempotency.ErrUncertain)
	isRefusedByBroker := c.hasUsed(badPublisher) && c.hasFailedWith(idempotency.ErrUnpublishable)
	hasHung := c.hasUsed(freezes, lag) && c.has(timeout) && c.hasFailedWith(context.DeadlineExceeded)
	return isAtFault || hasNoAnswer || isRefusedByBroker || hasHung
}

// findOvertaking looks for an event that comes after a later one with its handler and ordering key.
func (s *snapshot) findOvertaking(subjects []string) (string, []string) {
	latest := map[string]string{}
	for i, subject := range subjects {
		// The outbox may repeat a message. A twin was sent later than its ID says.
		isTwin := slices.ContainsFunc(s.courses[subject].effects, func(e effect) bool { return e.payload != original && s.courses[subject].hasTwin() })
		if !s.keepsOrder() || slices.Index(subjects, subject) < i || isTwin || s.mayBeLate(subject) {
			continue
		}
		handler, _, _ := strings.Cut(subject, "/")
		line := handler + "/" + s.eventOf(subject).key
		if latest[line] > subject {
			return subject + " comes after " + latest[line], []string{subject, latest[line]}
		}
		latest[line] = subject
	}
	return "", nil
}

// mayBeLate reports whether the event was a dead letter, and was then sent again or had its ack lost. A dead letter leaves no claim,
// as docs/limits.md says. A rebalance or a disconnection before the dead letter is not an excuse.
func (s *snapshot) mayBeLate(subject string) bool {
	return slices.ContainsFunc(s.find(deadLetter, subject), func(letter entry) bool {
		// Kafka gets acks once a second.
		wasAckUnderWay := func(e entry) bool { return e.at >= letter.at && e.at < letter.at+3*time.Second }
		return len(s.eventOf(subject).copies) > 0 || s.saw(replayed, subject) || s.saw(ackLost, subject) ||
			s.has(server) && slices.ContainsFunc(s.find(disconnected, letter.actor), wasAckUnderWay)
	})
}

// unfinished returns the subjects that the service must still finish by itself.
func (s *snapshot) unfinished() []string {
	subjects := s.broker.unacked()
	for _, e := range s.parked {
		// A stuck event and those behind it wait for the repair.
		if s.isRepaired.Load() || e.State != parking.Stuck && (e.State != parking.Behind || !s.isBlocked(e)) {
			subjects = append(subjects, e.SubscriberID+"/"+e.EventID)
		}
	}
	return subjects
}
