package handlerctx

import (
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// failedWork is a write or message that failed without keeping the event from committing.
type failedWork struct {
	err error
	in  savepoints
}

// NoteFailed fails the attempt if the handler returns nil without having redone some work that
// failed with err, or rolled back the savepoint that the work was in. work describes it for
// [Context.NoteDone]. c may be nil.
func (c *Context) NoteFailed(work string, err error) {
	if c == nil {
		return
	}

	failed := failedWork{err: err, in: c.openSavepoints()}
	c.ifRunning(func(*Context) {
		if c.failed == nil {
			c.failed = make(map[string]failedWork)
		}
		c.failed[work] = failed
	})
}

// NoteDone records that some work has succeeded. It only calls work if something has failed. c may
// be nil.
func (c *Context) NoteDone(work func() string) {
	if c == nil {
		return
	}

	c.ifRunning(func(*Context) {
		if len(c.failed) > 0 {
			delete(c.failed, work())
		}
	})
}

// missingWorkLocked returns an error if any failed work is still missing. The caller must hold c.mu.
func (c *Context) missingWorkLocked() error {
	if c.hasLostStatement {
		return ErrTimedOut
	}

	for _, failed := range c.failed {
		if !failed.in.isUndone() {
			return fault.Incomplete(fmt.Errorf("a write or message failed, and the handler went on without it; "+
				"return the error from the handler: %w", failed.err))
		}
	}
	return nil
}
