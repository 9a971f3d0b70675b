package swarm

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// This file follows correct handlers whose work comes late.

var errEnough = errors.New("the first row is enough")

// finishSlowly outlasts the Timeout once in some events, and loses no statement to it. A derived
// context and unread rows are open meanwhile, and an optional call fails afterwards.
func (in *instance) finishSlowly(ctx context.Context, subject string) error {
	if !in.has(outlastsTimeout) || dice(in.seed, "outlasts", subject).IntN(8) != 0 || in.saw(hung, subject) || ctx.Err() != nil {
		return nil
	}
	derived, cancel := context.WithCancel(ctx)
	defer cancel()

	err := in.forEach(ctx, "select 'a' union all select 'b'", new(string), func() error {
		in.mailPastTimeout(ctx, subject)
		return errEnough
	})
	if !errors.Is(err, errEnough) {
		return err
	}

	if errors.Is(sleep(derived, in.unit), context.DeadlineExceeded) {
		in.use(outlastsTimeout)
		in.note(in.name, outlasted, subject, "")
	}
	return nil
}

// mailPastTimeout stands for a client that takes no context.
func (in *instance) mailPastTimeout(ctx context.Context, subject string) {
	defer in.addSpan(entry{actor: in.name, kind: hung, subject: subject}, time.Now(), 0)

	deadline, _ := ctx.Deadline()
	_ = sleep(in.alive, time.Until(deadline)+time.Millisecond)
}

// writeLate is called as the handler returns. The goroutine's write may find the commit under way.
func (in *instance) writeLate(ctx context.Context, row effect) {
	if !in.has(lateWrites) || dice(in.seed, "late write", row.subject).IntN(3) != 0 {
		return
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stopWatching := context.AfterFunc(in.alive, cancel)
	in.open.Add(1)

	go func() {
		defer in.open.Add(-1)
		defer stopWatching()
		defer cancel()

		// Until the handler has really returned, the write would still join its transaction.
		for _, err := idempotency.TxFromContext[any](ctx); err == nil; _, err = idempotency.TxFromContext[any](ctx) {
			<-time.After(time.Millisecond)
		}

		switch err := in.exec(ctx, "insert into scratch values (2)"); {
		case err == nil:
			in.use(lateWrites)
			in.note(in.name, wroteLate, row.subject, row.run)
		case errors.Is(err, idempotency.ErrTxEnded):
			in.note(in.name, refusedLate, row.subject, row.run)
		}
	}()
}

// isRerunDespiteSuccess reports whether the library has failed the attempt that ended at finish,
// because of what the handler might have missed.
func (c *course) isRerunDespiteSuccess(finish entry) bool {
	later := c.aboutAfter(c.subject, finish)
	i := slices.IndexFunc(later, func(e entry) bool {
		return e.actor == finish.actor && slices.Contains([]kind{processed, retried, failed, answered}, e.kind)
	})
	return i >= 0 && later[i].err != nil && strings.Contains(later[i].err.Error(), "the handler returned nil")
}
