package swarm

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// This file follows careless handlers. A slip is a flaw that makes the handler botch the last step
// of an event, which is a row and, if there is an outbox, two messages. The handler often swallows
// the error, so only the library can keep the earlier steps from committing without the last one.

var slips = []*feature{
	writesWithoutContext, messagesWithoutContext, rejectedMessages, repeatedIDs, overlappingTxs, commitsAsSQL, lockTimeouts,
	writesAfterTimeout,
}

// lastMessageCount is how many messages a last step has.
const lastMessageCount = 2

// drawSlip returns the slip of the event with the given number, or nil if it has none.
func (r *run) drawSlip(number, rarer int) *feature {
	random := dice(r.seed, "slip", number)
	possible := slices.DeleteFunc(slices.Clone(slips), func(slip *feature) bool { return !r.has(slip) })
	if len(possible) == 0 || random.IntN(4*rarer) != 0 {
		return nil
	}
	return pick(random, possible)
}

func (e *event) hasSlip() bool { return slices.Contains(slips, e.flaw) }

// slip botches the last step for as long as the event's flaw shows. The handler then returns the
// error, swallows it, or swallows it and fails for another reason.
func (in *instance) slip(ctx context.Context, e *event, row effect) error {
	if !in.showsFlaw(e, row) {
		return in.finishEvent(ctx, row)
	}

	err := in.botch(ctx, e.flaw, row)
	switch in.below(e.flaw, 4) {
	case 0:
		return err
	case 1:
		return errFlaw
	}
	return nil
}

func (in *instance) finishEvent(ctx context.Context, row effect) error {
	if err := in.exec(ctx, insertLastStep(row)); err != nil {
		return err
	}
	return in.publishLastStep(lastMessages(ctx, row))
}

// botch is [instance.finishEvent] with a mistake.
func (in *instance) botch(ctx context.Context, slip *feature, row effect) error {
	insert, msgs := insertLastStep(row), lastMessages(ctx, row)
	write := func() error { return in.exec(ctx, insert) }

	switch slip {
	case writesWithoutContext:
		// The timeout ends the wait for a connection if the library lets this write through.
		unrelated, cancel := context.WithTimeout(in.alive, timeLimit)
		defer cancel()
		write = func() error { return in.exec(unrelated, insert) }
	case messagesWithoutContext:
		msgs = lastMessages(context.Background(), row)
	case rejectedMessages:
		// Copy drops the context, and the outbox rejects a call whose messages have different ones.
		msgs[1] = msgs[1].Copy()
	case repeatedIDs:
		msgs[1].UUID = msgs[0].UUID
	case overlappingTxs:
		write = func() error {
			return in.execAround(ctx, insertEffect(row), withRollback, func() error { return in.execInTx(ctx, insert, withCommit) })
		}
	case commitsAsSQL:
		end := []string{"commit", "commit", "rollback"}[in.below(commitsAsSQL, 3)]
		if err := in.exec(ctx, end); err != nil {
			return err
		}
	case writesAfterTimeout:
		in.mailPastTimeout(ctx, row.subject)
	case lockTimeouts:
		insert = fmt.Sprintf("insert into last_step select '%s', '%s' from locked for update nowait", row.subject, row.run)
	}

	if err := write(); err != nil {
		return err
	}
	return in.publishLastStep(msgs)
}

func insertLastStep(row effect) string {
	return fmt.Sprintf("insert into last_step values ('%s', '%s')", row.subject, row.run)
}

func lastMessages(ctx context.Context, row effect) (msgs []*message.Message) {
	for range lastMessageCount {
		msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(row.subject))
		msg.Metadata = message.Metadata{"key": row.line, "run": row.run}
		msgs = append(msgs, msg)
	}
	return msgs
}

func (in *instance) publishLastStep(msgs []*message.Message) error {
	if !in.has(usesOutbox) {
		return nil
	}
	return in.outbox.Publish(string(finished), msgs...)
}

// holdLock locks the row that [lockTimeouts] needs, until the run ends.
func (r *run) holdLock() {
	holder := r.newProcess("holder", 1)
	r.t.Cleanup(holder.close)
	check(holder.exec(holder.alive, "create table locked (id int primary key)"))
	check(holder.exec(holder.alive, "insert into locked values (1)"))

	tx := must(holder.db.BeginTx(holder.alive, nil))
	r.t.Cleanup(func() { check(tx.Rollback()) })
	must(tx.ExecContext(holder.alive, "delete from locked"))
}

// ackAt acks the messages if the handler does that at this moment.
func (in *instance) ackAt(now string, msgs []*message.Message) {
	if in.setup[earlyAcks] != now {
		return
	}

	in.use(earlyAcks)
	for _, msg := range msgs {
		msg.Ack()
	}
}

// swallows reports whether the handler carries on after the error of one of the event's writes.
// With database/sql, the library can't see a timeout that the handler has set itself.
func (in *instance) swallows(e *event, isInOwnTx bool) bool {
	if in.setup[timeout] == "inside" || dice(in.seed, "passing fault", e.id).IntN(2) != 0 {
		return false
	}

	// A handler that rolls its own transaction back has made the write optional, but
	// WithStatementRollback still fails the attempt after an error that may be temporary.
	return in.has(statementRollback) || in.has(swallowsErrors) && !isInOwnTx
}

// swallow returns nil in place of a write's error if [instance.swallows] says so.
func (in *instance) swallow(err error, e *event, row effect, isInOwnTx bool) error {
	if err == nil || !in.swallows(e, isInOwnTx) {
		return err
	}

	in.use(swallowsErrors)
	in.add(entry{actor: in.name, kind: lostWrite, subject: row.subject, detail: row.run, err: err})
	return nil
}

// registerAfterCommit registers a callback that adds its label to the history. The rules allow only
// the number of the committed run.
func (in *instance) registerAfterCommit(ctx context.Context, subject, label string) error {
	if !in.has(afterCommit) {
		return nil
	}

	return idempotency.AfterCommit(ctx, func(context.Context) error {
		in.use(afterCommit)
		in.note(in.name, ranAfterCommit, subject, label)
		return nil
	})
}

// isWhole reports whether the event has either committed all that its handler set out to do, or
// nothing. An OnFinalFailure callback has no last step.
func (c *course) isWhole() bool {
	if c.lacksWork() || c.isDone() && slices.ContainsFunc(c.find(lostWrite, c.subject), c.isOfCommittedRun) {
		return false
	}

	sent := c.find(finished, c.subject)
	if !c.hasSlip() || !c.isDone() || c.isClosed() {
		return len(c.lastSteps) == 0 && len(sent) == 0
	}

	hasRow := slices.Equal(c.lastSteps, []string{c.effects[0].run})
	hasStrayMessage := slices.ContainsFunc(sent, func(e entry) bool { return !c.isOfCommittedRun(e) })
	return hasRow && !hasStrayMessage && (!c.has(usesOutbox) || len(firstCopies(sent)) == lastMessageCount)
}
