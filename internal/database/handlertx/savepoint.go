package handlertx

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

// Savepoint stands for a repository's transaction. On a pool, transactions are independent of each other, but a rollback to a
// savepoint undoes all that came later. So a savepoint notes who else has written since it began.
type Savepoint struct {
	event   *Event
	ctx     context.Context //nolint:containedctx // Its end rolls the savepoint back.
	number  int
	name    string
	options sql.TxOptions

	// since is an index into [Event.writes]. A rollback to this savepoint undoes the writes from there on, and keeps the earlier ones.
	since   int
	marks   []mark
	hasRead bool
	// hasCalled says that a statement may have called a function, which may have written.
	hasCalled bool
	isUndone  bool
	// isBystander says that the last statement that failed on PostgreSQL was not one of this savepoint.
	isBystander bool
	// hazards is the count of the session when the savepoint began.
	hazards int
	// err is what later statements and Commit return.
	err error
}

// mark is a savepoint that the repository has set in its transaction, as GORM does for a nested one.
type mark struct {
	name  string
	since int
}

var (
	errOverlap   = refusal{errors.New("two transactions of one event got in each other's way; run them one after the other")}
	errDropped   = errors.New("a rollback undid writes or messages that were made beside its transaction; end the transaction before them")
	errForgotten = errors.New("the handler left a transaction open; call Commit or Rollback")
)

// Begin begins a repository's transaction. It is rolled back when ctx ends.
func (e *Event) Begin(ctx context.Context, options sql.TxOptions) (*Savepoint, error) {
	s := &Savepoint{event: e, ctx: ctx, options: options}
	err := e.do(ctx, Source{}, func() (err error) {
		if s.options.Isolation, err = e.grant(options.Isolation); err != nil {
			return err
		}
		e.begun++
		s.number, s.name, s.since, s.hazards = e.begun, fmt.Sprint(savepointPrefix, e.begun), len(e.writes), e.hazards
		if !e.useSpare() {
			alone := "set transaction isolation level " + s.options.Isolation.String() + ";\nstart transaction"
			if err := e.control(ctx, "savepoint "+s.name, alone); err != nil {
				return err
			}
		}
		e.open = append(e.open, s)
		return nil
	})
	e.noteLate(ctx, err)
	return s, err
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
	return s.event.do(ctx, Source{Savepoint: s}, func() error {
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
	if !s.becomeSpare() {
		if err := s.event.control(ctx, statement, "commit"); err != nil {
			return err
		}
	}
	s.close()
	return nil
}

func (s *Savepoint) undo(ctx context.Context) error {
	e := s.event
	writers := e.writersSince(s.since)
	// A transaction that has only read has nothing to undo, so the writes of others can stay.
	mayHaveWritten := s.hasCalled || e.isExposed.Load() || slices.ContainsFunc(writers, s.covers)
	if len(writers) > 0 && !mayHaveWritten && s.release(ctx) == nil {
		return nil
	}
	s.drop(writers)
	statements := "rollback to savepoint " + s.name + ";\nrelease savepoint " + s.name
	for _, later := range s.later() {
		statements += ";\nsavepoint " + later.name
		later.since = len(e.writes)
		if later.hasRead {
			// The rollback has freed the locks of the later savepoint.
			later.err = errOverlap
		}
	}
	s.isUndone = true
	s.close()
	e.broken = cmp.Or(e.control(ctx, statements, "rollback"), e.broken)
	return e.broken
}

// follow notes what the repository's SQL has done with savepoints of its own.
func (s *Savepoint) follow(statements []sqltext.Savepoint) {
	for _, statement := range statements {
		if statement.Verb == "savepoint" {
			s.marks = append(s.marks, mark{statement.Name, len(s.event.writes)})
			continue
		}
		for i, m := range slices.Backward(s.marks) {
			if m.name != statement.Name {
				continue
			}
			if s.marks = s.marks[:i]; statement.Verb == "rollback" {
				s.drop(s.event.writersSince(m.since))
				s.marks = append(s.marks, m)
			}
			break
		}
	}
}

func (e *Event) writersSince(n int) []Source {
	return slices.DeleteFunc(slices.Clone(e.writes[n:]), func(w Source) bool { return w.Savepoint != nil && w.Savepoint.isUndone })
}

// covers reports whether the writer expects a rollback of s to undo its writes.
func (s *Savepoint) covers(w Source) bool { return w.Savepoint == s || w.IsDirect }

// drop notes that a rollback of s undoes the writes of these sources, which the pool would keep unless s covers them.
func (s *Savepoint) drop(writers []Source) {
	e := s.event
	for _, w := range slices.DeleteFunc(writers, s.covers) {
		switch {
		case slices.Contains(e.open, w.Savepoint):
			w.Savepoint.err = errOverlap
		case w.Savepoint != nil && w.Savepoint.number > s.number:
			// Programs may rely on transactions being nested, so the event goes on.
			e.hasDropped = true
		default:
			e.broken = errDropped
		}
	}
}

// control executes the statements of a savepoint. If a procedure has committed the event, it executes those of a transaction.
func (e *Event) control(ctx context.Context, nested, alone string) error {
	if err := e.ReleaseSpare(ctx); err != nil {
		return err
	}
	if e.hasEnded {
		return e.conn.Control(ctx, alone)
	}
	return e.conn.Control(ctx, nested)
}

// isRacing reports whether s and a parallel transaction have both read. They share their locks, so neither has waited for the other.
func (s *Savepoint) isRacing() bool {
	return s.hasRead && slices.ContainsFunc(s.later(), func(later *Savepoint) bool { return later.hasRead })
}

func (s *Savepoint) later() []*Savepoint { return s.event.open[slices.Index(s.event.open, s)+1:] }

func (s *Savepoint) close() {
	s.err = cmp.Or(s.ctx.Err(), sql.ErrTxDone)
	s.event.open = slices.DeleteFunc(s.event.open, func(open *Savepoint) bool { return open == s })
}

// undoCancelled rolls back the savepoints whose context has ended. database/sql does that in the background, so it could undo
// later statements of the handler, or come after the commit.
func (e *Event) undoCancelled(ctx context.Context) error {
	for _, s := range slices.Backward(e.open) {
		if e.broken == nil && s.ctx.Err() != nil {
			e.noteCancelled(s.ctx) //nolint:contextcheck // The savepoint's own context has ended.
			e.broken = s.undo(context.WithoutCancel(ctx))
		}
	}
	return e.broken
}
