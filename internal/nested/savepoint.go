package nested

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
)

// Savepoint stands for a repository's transaction. On a pool, transactions are independent of each other, but a rollback to a
// savepoint undoes all that came later. So a savepoint notes who else has written since it began.
type Savepoint struct {
	event   *Event
	ctx     context.Context //nolint:containedctx // Its end rolls the savepoint back.
	name    string
	options sql.TxOptions

	writers   map[Source]bool
	hasCalled bool // A function may have written in it.
	isUndone  bool
	err       error // Statements and Commit return it.
}

var (
	errOverlap   = errors.New("the rollback of another transaction undid this one's writes; run the transactions of an event one after the other")
	errForgotten = errors.New("the handler left a transaction open; call Commit or Rollback")
)

// Begin begins a repository's transaction. It is rolled back when ctx ends.
func (e *Event) Begin(ctx context.Context, options sql.TxOptions) (*Savepoint, error) {
	s := &Savepoint{event: e, ctx: ctx, options: options, writers: make(map[Source]bool)}
	return s, e.do(ctx, func() error {
		s.options.Isolation = cmp.Or(options.Isolation, e.levels.Default)
		if err := e.provide(s.options.Isolation); err != nil {
			return err
		}
		e.begun++
		s.name = fmt.Sprint("idempotency_", e.begun)
		if err := e.conn.Control(ctx, "savepoint "+s.name); err != nil {
			return err
		}
		e.open = append(e.open, s)
		return nil
	})
}

// Commit keeps the writes of the savepoint. If it cannot, it undoes them, as COMMIT does.
func (s *Savepoint) Commit() error {
	return s.end(func(ctx context.Context) error {
		err := s.err
		if err == nil {
			err = s.release(ctx)
		}
		if err != nil {
			return cmp.Or(s.undo(ctx), err)
		}
		return nil
	})
}

// Rollback undoes the writes of the savepoint.
func (s *Savepoint) Rollback() error { return s.end(s.undo) }

func (s *Savepoint) end(how func(ctx context.Context) error) error {
	ctx := context.WithoutCancel(s.ctx)
	return s.event.do(ctx, func() error {
		if !slices.Contains(s.event.open, s) {
			return s.err
		}
		return how(ctx)
	})
}

func (s *Savepoint) release(ctx context.Context) error {
	statement := "release savepoint " + s.name
	if len(s.later()) > 0 {
		// RELEASE would end the later savepoints. This query only shows whether the transaction has failed.
		statement = "select 1"
	}
	if err := s.event.conn.Control(ctx, statement); err != nil {
		return err
	}
	s.close()
	return nil
}

func (s *Savepoint) undo(ctx context.Context) error {
	e := s.event
	maps.DeleteFunc(s.writers, func(w Source, _ bool) bool { return w.Savepoint != nil && w.Savepoint.isUndone })
	isOwn := func(w Source) bool { return w.Savepoint == s || w.IsDirect }
	writers := slices.Collect(maps.Keys(s.writers))
	// A transaction that has only read has nothing to undo, so the writes of others can stay.
	if len(writers) > 0 && !s.hasCalled && !slices.ContainsFunc(writers, isOwn) && s.release(ctx) == nil {
		return nil
	}
	for _, w := range slices.DeleteFunc(writers, isOwn) {
		if slices.Contains(e.open, w.Savepoint) {
			w.Savepoint.err = errOverlap
		} else {
			e.hasDropped = true
		}
	}
	statements := "rollback to savepoint " + s.name + ";\nrelease savepoint " + s.name
	for _, later := range s.later() {
		statements += ";\nsavepoint " + later.name
		clear(later.writers)
	}
	s.isUndone = true
	s.close()
	e.broken = e.conn.Control(ctx, statements)
	return e.broken
}

func (s *Savepoint) later() []*Savepoint { return s.event.open[slices.Index(s.event.open, s)+1:] }

func (s *Savepoint) close() {
	s.err = cmp.Or(s.ctx.Err(), sql.ErrTxDone)
	s.event.open = slices.DeleteFunc(s.event.open, func(open *Savepoint) bool { return open == s })
}

func (e *Event) noteWrite(from Source) {
	for _, s := range e.open {
		s.writers[from] = true
	}
}

// undoCancelled rolls back the savepoints whose context has ended. database/sql does that in the background, so it could undo
// later statements of the handler, or come after the commit.
func (e *Event) undoCancelled(ctx context.Context) error {
	for _, s := range slices.Backward(e.open) {
		if e.broken == nil && s.ctx.Err() != nil {
			e.broken = s.undo(context.WithoutCancel(ctx))
		}
	}
	return e.broken
}

// undoForgotten rolls back the savepoints that the handler has left open, because a pool would never commit them.
func (e *Event) undoForgotten(ctx context.Context) error {
	if err := e.undoCancelled(ctx); err != nil {
		return err
	}
	for _, s := range slices.Backward(e.open) {
		if !s.writers[Source{Savepoint: s}] {
			continue
		}
		if len(s.writers) > 1 {
			return errForgotten
		}
		slog.ErrorContext(ctx, "idempotency: writes were undone", "error", errForgotten, "subscriber", e.key.SubscriberID, "event_id", e.key.EventID)
		if err := s.undo(ctx); err != nil {
			return err
		}
	}
	return nil
}
