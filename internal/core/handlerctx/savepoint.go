package handlerctx

import (
	"context"
	"slices"
	"sync/atomic"
)

// Savepoint is a part of the handler's work that it can roll back without failing the attempt. The
// callbacks and messages that the handler adds while the savepoint is open belong to that part.
type Savepoint struct {
	// ctx rolls the savepoint back when it ends, although the store may only notice that later.
	ctx context.Context //nolint:containedctx // It's only inspected.

	hasEnded atomic.Bool
	isUndone atomic.Bool
}

// BeginSavepoint records that the handler has created a savepoint. c may be nil.
func (c *Context) BeginSavepoint(ctx context.Context) *Savepoint {
	s := &Savepoint{ctx: ctx}
	if c == nil {
		return s
	}

	first := c.firstInBatch()
	first.mu.Lock()
	defer first.mu.Unlock()

	for len(first.savepoints) > 0 && first.savepoints[len(first.savepoints)-1].hasEnded.Load() {
		first.savepoints = first.savepoints[:len(first.savepoints)-1]
	}
	first.savepoints = append(first.savepoints, s)
	return s
}

// End records that the savepoint has ended, and whether that undid any writes. Rolling back a
// savepoint that has only read, as a deferred Rollback does, doesn't count.
func (s *Savepoint) End(hasUndoneWrites bool) {
	s.isUndone.Store(hasUndoneWrites)
	s.hasEnded.Store(true)
}

// savepoints lists the savepoints that were open at some moment.
type savepoints []*Savepoint

func (s savepoints) isUndone() bool {
	return slices.ContainsFunc(s, func(s *Savepoint) bool { return s.isUndone.Load() })
}

// openSavepoints returns the savepoints that the handler is in. The caller must not hold any
// Context's lock. c may be nil.
func (c *Context) openSavepoints() savepoints {
	if c == nil {
		return nil
	}

	first := c.firstInBatch()
	first.mu.Lock()
	all := slices.Clone(first.savepoints)
	first.mu.Unlock()

	return slices.DeleteFunc(all, func(s *Savepoint) bool { return s.hasEnded.Load() || s.ctx.Err() != nil })
}
