package swarm

import (
	"context"
	"errors"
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

// errFirstIteration marks an error that a handler has to return, since the store can't see that loss. See
// docs/guides/middleware.md.
var errFirstIteration = errors.New("the Timeout expired during a loop's first iteration")

// notifyCarelessly is the last work of a handler. It returns nil if the end of its context
// interrupts it, whatever is still missing. It never calls Err, since the library would notice that.
func (in *instance) notifyCarelessly(handler string, msgs []*message.Message) error {
	if !in.has(hidesEnd) {
		return nil
	}
	in.use(hidesEnd)
	err := in.lookUp(msgs[0].Context(), in.unit/2)
	if errors.Is(err, context.DeadlineExceeded) {
		// After a Timeout, only the handler's statements show that work is missing.
		err = nil
	}
	for _, msg := range msgs {
		if err == nil {
			err = in.notify(msg.Context(), handler+"/"+msg.UUID, in.unit/time.Duration(4*len(msgs)))
		}
	}
	if !isContextError(err) || errors.Is(err, errFirstIteration) {
		return err
	}
	for _, msg := range msgs {
		in.add(entry{actor: in.name, kind: hidError, subject: handler + "/" + msg.UUID, err: err})
	}
	return nil
}

func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}

// lookUp waits for another service. That is often slow during a shutdown, so that some handlers outlast their grace.
func (in *instance) lookUp(ctx context.Context, usual time.Duration) error {
	if err := in.request(ctx, in.upTo(hidesEnd, usual)); err != nil || !in.hasShutDownBy(in.name, time.Since(in.began)) || !in.strikes(hidesEnd, 2) {
		return err
	}
	return in.request(ctx, in.upTo(hidesEnd, 3*grace))
}

// request learns that ctx has ended either from a derived context, or from the Done channel alone.
func (in *instance) request(ctx context.Context, takes time.Duration) error {
	if in.below(hidesEnd, 2) == 0 {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		return sleep(ctx, takes)
	}

	select {
	case <-time.After(takes):
		return nil
	case <-ctx.Done():
	}

	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) <= 0 {
		return context.DeadlineExceeded
	}
	return context.Canceled
}

// notify ignores the errors of its look-ups, so the end of the context shows only in its rows and statements.
func (in *instance) notify(ctx context.Context, subject string, usual time.Duration) error {
	var follower string
	var lastErr error
	notifyFollower := func() error {
		_ = in.lookUp(ctx, usual)
		// A cancelled savepoint would wait for a mutex during Publish, and that stops the simulated clock.
		err := in.exec(ctx, "insert into notice values ('"+subject+"')")
		if err != nil || !in.has(usesOutbox) {
			return err
		}
		msg := message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(subject))
		msg.Metadata = message.Metadata{"key": follower, "follower": follower}
		return in.outbox.Publish(string(notified), msg)
	}

	err := in.forEach(ctx, "select '"+strings.Join(followers, "' union all select '")+"'", &follower, func() error {
		lastErr = notifyFollower()
		return lastErr
	})
	if errors.Is(err, context.DeadlineExceeded) && follower == followers[0] && lastErr == nil {
		return errors.Join(err, errFirstIteration)
	}
	return err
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

// isCutShort reports whether a handler's context has ended during the grace period of a shutdown,
// without another reason such as its Timeout or the longest hold. See docs/guides/shutdown.md.
func (c *course) isCutShort(end entry) bool {
	isInGracePeriod := c.hasShutDownBy(end.actor, end.at) && !c.hasShutDownBy(end.actor, end.at-grace)
	hasCrashed := slices.ContainsFunc(c.all(crashed), func(e entry) bool { return e.actor == end.actor })
	mayBeRecalled := c.has(rebalances) || c.has(lostAcks) || c.has(pauses) || c.setup[delivery] == "competing"
	hasOtherReason := hasCrashed || end.blames(context.DeadlineExceeded) || c.has(shortHold) && mayBeRecalled
	return isInGracePeriod && !hasOtherReason
}
