package swarm

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// grace is what the manual promises to a running handler. It does not come from the library, so that a mutant cannot change it.
const grace = 3 * time.Second

// followers each get a row for each event, and a message if there is an outbox.
var followers = []string{"a", "b"}

// notifyCarelessly is the last work of a handler. It returns nil once its context has ended, whatever is still missing.
func (in *instance) notifyCarelessly(handler, transaction string, msgs []*message.Message) error {
	if !in.has(hidesEnd) {
		return nil
	}
	in.use(hidesEnd)
	err := in.lookUp(msgs[0].Context(), in.unit/2)
	for _, msg := range msgs {
		if err == nil {
			err = in.notify(msg.Context(), handler+"/"+msg.UUID, transaction, in.unit/time.Duration(4*len(msgs)))
		}
	}
	ended := msgs[0].Context().Err()
	if ended == nil {
		return err
	}
	for _, msg := range msgs {
		in.add(entry{actor: in.name, kind: hidError, subject: handler + "/" + msg.UUID, err: ended})
	}
	return nil
}

// lookUp waits for another service. That is often slow during a shutdown, so that some handlers outlast their grace.
func (in *instance) lookUp(ctx context.Context, usual time.Duration) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if err := sleep(ctx, in.upTo(hidesEnd, usual)); err != nil || !in.hasShutDownBy(in.name, time.Since(in.began)) || !in.strikes(hidesEnd, 2) {
		return err
	}
	return sleep(ctx, in.upTo(hidesEnd, 3*grace))
}

// notify ignores the errors of its look-ups, so the end of the context shows only in its rows and statements.
func (in *instance) notify(ctx context.Context, subject, transaction string, usual time.Duration) error {
	var follower string
	return in.forEach(ctx, "select '"+strings.Join(followers, "' union all select '")+"'", &follower, func() error {
		_ = in.lookUp(ctx, usual)
		// A cancelled savepoint would wait for a mutex during Publish, and that stops the simulated clock.
		err := in.exec(ctx, "insert into notice values ('"+subject+"')")
		isHidden := err != nil && ctx.Err() != nil
		if isHidden {
			in.use(statementRollback)
			in.add(entry{actor: in.name, kind: lostWrite, subject: subject, transaction: transaction, err: err})
		}
		if err != nil && !isHidden || !in.has(usesOutbox) {
			return err
		}
		msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(subject))
		msg.Metadata = message.Metadata{"key": follower, "follower": follower}
		return in.outbox.Publish(string(notified), msg)
	})
}

// hasShutDownBy reports whether the shutdown of an instance had begun at a time.
func (r *run) hasShutDownBy(instance string, at time.Duration) bool {
	return slices.ContainsFunc(r.find(shutsDown, ""), func(e entry) bool { return e.actor == instance && e.at <= at })
}

// lacksWork reports whether the event has committed without the row or the message of a follower.
func (c *course) lacksWork() bool {
	lacksMessage := func(follower string) bool {
		return c.has(usesOutbox) && !slices.ContainsFunc(c.find(notified, c.subject), func(e entry) bool { return e.detail == follower })
	}
	return c.has(hidesEnd) && c.isNewlyDone() && !c.isClosed() && (c.notices != len(followers) || slices.ContainsFunc(followers, lacksMessage))
}

// hasLostAWrite reports whether the committed run has swallowed the error of a statement whose
// context had ended.
func (c *course) hasLostAWrite() bool {
	return c.isNewlyDone() && slices.ContainsFunc(c.find(lostWrite, c.subject), func(e entry) bool {
		return e.transaction == c.startOfCommittedRun().transaction
	})
}

// wasTooSlow reports whether the committed run has outlasted its grace, its Timeout or the longest hold, as in docs/troubleshooting.md.
func (c *course) wasTooSlow() bool {
	start := c.startOfCommittedRun()
	return slices.ContainsFunc(ofKind(hidError, c.aboutAfter(c.subject, start)), func(end entry) bool {
		mayBeRecalled := c.has(rebalances) || c.has(lostAcks) || c.has(pauses) || c.setup[delivery] == "competing"
		return c.hasShutDownBy(end.actor, end.at-grace) || end.blames(context.DeadlineExceeded) || c.has(shortHold) && mayBeRecalled
	})
}
