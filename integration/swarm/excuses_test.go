package swarm

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Each excuse is something that the manual admits, and applies only to the event that a fault has struck.

// faultsOn returns the faults that can strike an event or a payment.
func (r *run) faultsOn(subject string) []entry {
	return slices.Concat(r.find(cut, subject), r.all(crashed), r.all(outage), r.all(stall))
}

// wasOpenDuring reports whether an instance had a message of the subject during one of the faults.
func (r *run) wasOpenDuring(subject string, faults ...entry) bool {
	return len(r.deliveriesDuring(subject, faults...)) > 0
}

// deliveriesDuring returns the deliveries of a subject that one of the faults has struck.
func (r *run) deliveriesDuring(subject string, faults ...entry) []entry {
	return slices.DeleteFunc(r.find(answered, subject), func(open entry) bool { return !slices.ContainsFunc(faults, open.isStruckBy) })
}

// isStruckBy reports whether a fault concerns the time and the instance of an entry. A crash and a cut strike only their own instance.
// A stall and a hang strike all, because locks are held meanwhile.
func (e entry) isStruckBy(f entry) bool {
	return e.overlaps(f) && (f.actor == e.actor || f.kind == outage || f.kind == stall || f.kind == hung)
}

// mayHaveMissedItsCommit reports whether the COMMIT may have got no answer, and the delivery ended before another claim could settle that.
// The doc comment of AfterCommit admits this.
func (c *course) mayHaveMissedItsCommit() bool {
	start := c.startOfCommittedRun()
	hasGivenUp := slices.ContainsFunc(c.aboutAfter(c.subject, start), func(e entry) bool {
		return e.detail == andParked || e.kind == answered && e.detail == "nack" && e.overlaps(start)
	})

	// A replay replaces the claim by which the delivery would have recognized its commit.
	isUnsettled := hasGivenUp || c.saw(startedAgain, c.subject)
	return isUnsettled && c.wasOpenDuring(c.subject, slices.Concat(c.find(cut, c.subject), c.all(crashed))...)
}

// mayHaveLostItsAnswer reports whether the provider has not answered the event's call, or a fault has kept the result from being saved.
// These cases are in docs/guides/payments.md.
func (c *course) mayHaveLostItsAnswer() bool {
	return c.saw(unanswered, c.payment) || c.wasLockedOut() || slices.ContainsFunc(c.find(asked, c.payment), func(ask entry) bool {
		// An instance can have several copies of an event at once, and the history does not show which of them has asked.
		return slices.ContainsFunc(c.aboutAfter(ask.detail, ask), func(open entry) bool {
			return open.kind == answered && open.overlaps(ask) && c.mayHaveFailedToSave(ask, open)
		})
	})
}

// wasLockedOut reports whether a delivery has logged that it ran out of time to save the call, while handlers took SQLite's only lock.
func (c *course) wasLockedOut() bool {
	return c.setup[store] == "sqlite" && slices.ContainsFunc(c.all(logged), func(line entry) bool {
		line.from -= limits.LedgerGrace
		return strings.Contains(line.detail, "can't save the outcome of an external call") && line.blames(context.DeadlineExceeded) &&
			fault.ParseCallID(line.err.Error()) == "pay/"+c.payment && slices.ContainsFunc(c.all(started), line.overlaps)
	})
}

// mayHaveFailedToSave reports whether a fault may have kept a delivery from saving the result of a call that it has asked for.
func (c *course) mayHaveFailedToSave(ask, open entry) bool {
	faults := c.faultsOn(c.payment)
	// The answer waits for the only connection. Only with the real clock is a call's Timeout as short as a hang.
	if c.setup[smallPool] == "1" && c.hasRealClock() {
		faults = append(faults, c.all(hung)...)
	}
	// The result is saved before the handler gets it.
	later := c.aboutAfter(open.subject, ask)
	end := later[slices.IndexFunc(later, func(e entry) bool { return e.kind == gotAnswer || e.number == open.number })]
	during := entry{actor: ask.actor, from: ask.at, until: end.at}
	deadline := ask.at + c.callTimeout()
	// A delivery that must end has less time than the call's Timeout.
	if end.kind == answered && end.at >= ask.at+limits.LedgerGrace {
		deadline = min(deadline, end.at)
	}
	// The database must still have failed in the last try before that deadline.
	lastTry := during
	lastTry.from = max(ask.at, deadline-limits.LongestBackoff)
	return slices.ContainsFunc(c.all(crashed), during.isStruckBy) || deadline <= end.at && slices.ContainsFunc(faults, lastTry.isStruckBy)
}

// mayFail reports whether the manual lets the event become a dead letter, or stay parked until a person acts.
func (c *course) mayFail() bool {
	isAtFault := c.hasUsedItsRetries() || c.hasTwin() || c.age > replayHorizon
	// These cases are all documented. The rules on calls judge whether one may be uncertain.
	isUncertain := c.hasFailedWith(idempotency.ErrUncertain)
	isRefusedByBroker := c.saw(refused, c.subject) && c.hasFailedWith(idempotency.ErrUnpublishable)
	hasHung := c.has(timeout) && c.hasFailedWith(context.DeadlineExceeded) && c.mayHaveBeenHeldUp()
	return isAtFault || isUncertain || isRefusedByBroker || hasHung || c.saw(notUploaded, c.subject) || c.mayBeAbandoned()
}

// mayBeAbandoned reports whether parking has given up on retries that never ended, after as many faults since the last one that did.
// A fault can end a retry before the router sees it.
func (c *course) mayBeAbandoned() bool {
	const maxAbandoned = 5
	return slices.ContainsFunc(c.find(stuck, c.subject), func(wait entry) bool {
		wait.from = 0
		for _, e := range c.about(c.subject) {
			if e.detail == andParked && e.number < wait.number {
				wait.from = e.at
			}
		}
		faults := slices.DeleteFunc(slices.Concat(c.faultsOnRetries(), c.find(cut, anyLease)), func(f entry) bool { return !f.overlaps(wait) })
		return strings.Contains(wait.detail, "never finished") && len(faults) >= maxAbandoned
	})
}

// faultsOnRetries returns the faults that can end a retry of the parked event. A stall can do that only if it outlasts the lease.
func (c *course) faultsOnRetries() []entry {
	faults := c.faultsOn(c.subject)
	if c.payment != "" {
		faults = append(faults, c.find(cut, c.payment)...)
	}
	return slices.DeleteFunc(faults, func(f entry) bool { return f.kind == stall && f.until-f.from < hangTime })
}

// mayHaveBeenHeldUp reports whether the event was open during a stall, or while another event hung with its locks. On SQLite, a handler
// begins only when it has the only lock.
func (c *course) mayHaveBeenHeldUp() bool {
	others := slices.DeleteFunc(c.all(hung), func(e entry) bool { return e.subject == c.subject || !c.hasRealClock() })
	return c.wasOpenDuring(c.subject, slices.Concat(c.all(stall), others)...)
}

// hasUsedItsRetries reports whether the event has failed in as many attempts as it gets, apart from those that faults have taken.
func (c *course) hasUsedItsRetries() bool {
	failures := 0
	if c.flaw != unavailable {
		failures = len(c.find(shown, c.subject))
	}
	// With parking, a call without an answer uses up a retry, as the doc comment of Call says.
	if c.has(parks) {
		failures += len(c.deliveriesDuring(c.subject, c.find(unanswered, c.payment)...))
	}
	return failures > 0 && failures+c.lostAttempts() >= c.allowedAttempts()
}

func (c *course) allowedAttempts() int {
	attempts := 1 + c.number(retries, 3)
	switch {
	case c.saw(shown, c.subject) && (c.flaw == permanentErrors || c.flaw == earlyCommits):
		return 1
	// Parking does not retry a hidden error.
	case c.saw(shown, c.subject) && c.has(parks) && c.flaw == hiddenErrors:
		return min(attempts, 2)
	// An event that was parked behind another has had no attempt in place.
	case c.has(parks):
		return 1 + parkedRetries
	}
	return attempts
}

// lostAttempts returns how many retries the faults may have used up, which is one each time that they have struck.
func (c *course) lostAttempts() (lost int) {
	// Parking also counts a retry that the database or a crash has ended, as docs/limits.md says.
	if c.has(parks) {
		lost = len(c.deliveriesDuring(c.subject, c.faultsOnRetries()...))
	}
	if c.has(timeout) && c.mayHaveBeenHeldUp() {
		attempts := slices.Concat(c.find(retried, c.subject), c.find(failed, c.subject))
		lost += len(slices.DeleteFunc(attempts, func(e entry) bool { return !e.blames(context.DeadlineExceeded) || e.blames(errFlaw) }))
	}
	return lost
}

// hasFailedDuringCut reports whether the library has logged that it withheld the event's callback, in a delivery that lost its
// connection. The doc comment of OnFinalFailure says that an outage isn't a final failure.
func (c *course) hasFailedDuringCut() bool {
	struck := c.deliveriesDuring(c.subject, c.find(cut, c.subject)...)
	return slices.ContainsFunc(c.find(logged, c.subject), func(line entry) bool {
		blamesOutage := line.err != nil && strings.Contains(line.err.Error(), "the failure may have been caused by an outage")
		return blamesOutage && slices.ContainsFunc(struck, line.overlaps)
	})
}

// wasHalfDoneAndNotParked reports whether parking has refused an event whose handler had committed part of its work. A redelivery would
// hide that event as a duplicate, so the library leaves it to the dead-letter queue.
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

// mayLackReturnedMessages reports whether the event's returned messages were discarded or may still
// be waiting. After a crash, they can stay stored for 16 minutes. Only a simulated run waits for that.
func (c *course) mayLackReturnedMessages() bool {
	mayWait := c.hasStoredMessages && (c.hasRealClock() || !c.isRepaired.Load())
	return mayWait || c.wasDroppedAfterCommit()
}

// wasDroppedAfterCommit reports whether a person has discarded the parked event of a handler that had committed, with its messages.
func (c *course) wasDroppedAfterCommit() bool {
	return slices.ContainsFunc(c.find(dropped, c.subject), func(e entry) bool { return e.detail != "0" })
}

// mayMissPause reports whether the instance of an entry could not use the database at some time during that entry. It can then not
// check for a pause. A shutdown, a crash and a full pool have the same result.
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
// run-first takes only the moved event out of order, as operate.md says. A replay leaves a final failure's rows in place, as replay.md says.
func (s *snapshot) isInOrder(subject string) bool {
	c := s.courses[subject]
	isTwin := c.hasTwin() && slices.ContainsFunc(c.effects, func(e effect) bool { return e.payload != original })
	isLeftInPlace := c.isClosed() && s.usedSoFar().has(replays) && strings.HasPrefix(subject, replayedHandler+"/")
	return s.keepsOrder() && !isTwin && !isLeftInPlace && !s.mayBeLate(subject) && !s.saw(ranFirst, subject)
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
