package swarm

import (
	"context"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Each excuse is something that the manual admits, and applies only to the event that a fault has struck.

// faultsOn returns the faults that can strike an event or a payment.
func (r *run) faultsOn(subject string) []entry {
	return slices.Concat(r.find(cut, subject), r.all(crashed), r.all(outage), r.all(stall))
}

// wasOpenDuring reports whether an instance had a message of the subject during one of the faults. A crash and a cut strike only their own
// instance. A stall and a hang strike all, because locks are held meanwhile.
func (r *run) wasOpenDuring(subject string, faults ...entry) bool {
	return slices.ContainsFunc(r.find(answered, subject), func(open entry) bool {
		return slices.ContainsFunc(faults, func(f entry) bool {
			return open.overlaps(f) && (f.actor == open.actor || f.kind == outage || f.kind == stall || f.kind == hung)
		})
	})
}

// mayHaveMissedItsCommit reports whether the COMMIT may have got no answer, and the delivery ended before another claim could settle that.
// The doc comment of AfterCommit admits this.
func (c *course) mayHaveMissedItsCommit() bool {
	start := c.startOfCommittedRun()
	hasGivenUp := slices.ContainsFunc(c.bySubjectSince(start), func(e entry) bool {
		return e.actor == start.actor && (e.detail == andParked || e.kind == answered && e.detail == "nack" && e.overlaps(start))
	})
	return hasGivenUp && c.wasOpenDuring(c.subject, slices.Concat(c.find(cut, c.subject), c.all(crashed))...)
}

// mayBeUncertain reports whether something has happened to the event's call after which docs/guides/payments.md leaves it to a person.
func (c *course) mayBeUncertain() bool {
	if c.payment == "" {
		return false
	}
	faults := c.faultsOn(c.payment)
	// The answer waits for the only connection, as docs/limits.md says. Only with the real clock is a call's Timeout as short as a hang.
	if c.setup[smallPool] == "1" && c.hasRealClock() {
		faults = append(faults, c.all(hung)...)
	}
	for _, handler := range c.handlers {
		for _, e := range c.events {
			if e.payment == c.payment && c.wasOpenDuring(handler+"/"+e.id, faults...) {
				return true
			}
		}
	}
	return c.saw(unanswered, c.payment)
}

// mayFail reports whether the manual lets the event become a dead letter, or stay parked until a person acts.
func (c *course) mayFail() bool {
	isAtFault := c.hasUsedItsRetries() || c.hasTwin() || c.age > replayHorizon
	// These cases are in payments.md, outbox.md, production.md and limits.md.
	hasNoAnswer := c.saw(unanswered, c.payment) || c.hasFailedWith(idempotency.ErrUncertain)
	isRefusedByBroker := c.saw(refused, c.subject) && c.hasFailedWith(idempotency.ErrUnpublishable)
	hasHung := c.has(timeout) && c.hasFailedWith(context.DeadlineExceeded) && c.mayHaveBeenHeldUp()
	return isAtFault || hasNoAnswer || isRefusedByBroker || hasHung || c.saw(notUploaded, c.subject)
}

// mayHaveBeenHeldUp reports whether the event was open during a stall, or while another event hung with its locks. On SQLite, a handler
// begins only when it has the only lock.
func (c *course) mayHaveBeenHeldUp() bool {
	others := slices.DeleteFunc(c.all(hung), func(e entry) bool { return e.subject == c.subject || !c.hasRealClock() })
	return c.wasOpenDuring(c.subject, slices.Concat(c.all(stall), others)...)
}

// hasUsedItsRetries reports whether the event's flaw has shown in as many attempts as the event gets.
func (c *course) hasUsedItsRetries() bool {
	attempts := 1 + c.number(retries, 3)
	switch {
	case c.flaw == unavailable:
		return false
	case c.flaw == permanentErrors, c.flaw == earlyCommits:
		attempts = 1
	// Parking also counts a retry that the database or a crash has ended.
	case c.has(parks) && c.wasOpenDuring(c.subject, c.faultsOn(c.subject)...):
		attempts = 1
	// An attempt that times out uses up a retry.
	case c.has(timeout) && c.mayHaveBeenHeldUp() && (c.wasRetriedFor(context.DeadlineExceeded) || c.hasFailedWith(context.DeadlineExceeded)):
		attempts = 1
	// Parking does not retry a hidden error.
	case c.has(parks) && c.flaw == hiddenErrors:
		attempts = min(attempts, 2)
	// An event that was parked behind another has had no attempt in place.
	case c.has(parks):
		attempts = 1 + parkedRetries
	}
	return len(c.find(shown, c.subject)) >= attempts
}

// wasHalfDoneAndNotParked reports whether parking has refused an event whose handler had committed part of its work. A redelivery would
// hide that event as a duplicate, so docs/troubleshooting.md leaves it to the dead-letter queue.
func (c *course) wasHalfDoneAndNotParked() bool {
	// An event that has used up its hold is not retried, so only the log shows that parking was full.
	wasFull := slices.ContainsFunc(c.all(logged), func(e entry) bool { return e.blames(parked.ErrFull) })
	mayBeRefused := wasFull || c.wasOpenDuring(c.subject, c.faultsOn(c.subject)...)
	return mayBeRefused && c.hasFailedWith(fault.ErrHalfDone)
}

// wasDroppedWhileHalfDone reports whether a person has discarded the event during a retry whose handler committed part of its work.
// The discard may meet a claim that the library deletes a moment later, as docs/limits.md says.
func (c *course) wasDroppedWhileHalfDone() bool {
	commands := slices.Concat(c.find("ran discard-parked", c.subject), c.find("ran discard-key", c.subject), c.find("ran skip", c.subject))
	return slices.ContainsFunc(c.find(answered, c.subject), func(open entry) bool {
		return slices.ContainsFunc(commands, open.overlaps) && slices.ContainsFunc(c.find(failed, c.subject), func(e entry) bool {
			return e.overlaps(open) && e.blames(fault.ErrHalfDone)
		})
	})
}

// wasDroppedAfterCommit reports whether a person has discarded the parked event of a handler that had committed, with its messages.
func (c *course) wasDroppedAfterCommit() bool {
	return slices.ContainsFunc(c.find(dropped, c.subject), func(e entry) bool { return e.detail != "0" })
}

// mayMissPause reports whether the instance of an entry could not use the database at some time during that entry. It can then neither
// see a pause nor show its running events, as docs/guides/pause.md says. A shutdown, a crash and a full pool have the same result.
func (r *run) mayMissPause(e entry) bool {
	isOwn := func(other entry) bool { return other.actor == e.actor && other.overlaps(e) }
	hasBegunBefore := func(end entry) bool { return end.actor == e.actor && end.at <= e.until }
	isCutOff := slices.ContainsFunc(r.all(outage), e.overlaps) || slices.ContainsFunc(slices.Concat(r.find(cut, anyConnection), r.all(stall)), isOwn)
	open := slices.DeleteFunc(r.all(answered), func(open entry) bool { return !isOwn(open) })
	// The outbox and parking can fill a small pool while they wait for a lock of another instance that stalls.
	isPoolFull := r.has(smallPool) && (len(open) >= r.number(smallPool, 0) || slices.ContainsFunc(r.all(stall), e.overlaps))
	return isCutOff || isPoolFull || slices.ContainsFunc(r.all(shutsDown), hasBegunBefore)
}

// isInOrder reports whether the manual promises that the event takes effect in the order of its ID. A twin was sent later than that.
func (s *snapshot) isInOrder(subject string) bool {
	c := s.courses[subject]
	isTwin := c.hasTwin() && slices.ContainsFunc(c.effects, func(e effect) bool { return e.payload != original })
	return s.keepsOrder() && !isTwin && !s.mayBeLate(subject)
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
