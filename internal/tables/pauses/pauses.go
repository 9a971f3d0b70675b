// Package pauses stores pauses, and has the database enforce them.
//
// A pause is a row in the claims table (see package pause) and a trigger that refuses the handler's
// new claims. The trigger exists only during the pause, so it costs nothing at other times. Creating
// it has to wait for every open claim, which is what proves that the handler has stopped.
//
// The trigger refuses claims only while the row exists, so anyone who can delete the row can resume
// the handler. A trigger that's left behind refuses nothing, and the next resume drops it.
package pauses

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/limits"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

var (
	// ErrNotEnforced means that a pause is stored, but the handler may still commit events.
	ErrNotEnforced = errors.New("the database doesn't enforce the pause")

	// ErrBusy means that time ran out before a trigger could be created or dropped.
	ErrBusy = errors.New("transactions that use idempotency_claim are still open")

	// ErrNoTriggers accompanies [ErrNotEnforced] on a database that can't enforce any pause.
	ErrNoTriggers = errors.New("triggers aren't available on Vitess")
)

// triggerPrefix starts the name of every trigger that enforces a pause.
const triggerPrefix = "idempotency_pause_"

// triggerName matches the results of [Pause.trigger], and so keeps users' triggers from being dropped.
var triggerName = regexp.MustCompile("^" + triggerPrefix + "[0-9a-f]{24}$")

// Table gives access to the pauses in one database. It's safe for concurrent use.
type Table struct {
	Statements Statements

	dialect dialect
	tables  *tables.Tables
}

// Pause is a stored pause.
type Pause struct {
	SubscriberID string
	PausedAt     time.Time

	// IsEnforced means that no claim of the handler has been able to commit since [Table.Pause]
	// returned. MySQL only shows that to a user with the TRIGGER privilege.
	IsEnforced bool
}

// Leftover is a trigger whose pause has ended.
type Leftover struct {
	Name string

	// DropSQL is what an operator can run to drop the trigger.
	DropSQL string
}

// trigger returns the name of the pause's trigger. The name depends on the time, because a trigger
// that's left from an earlier pause hasn't waited for the claims that were open when this one began.
func (p Pause) trigger() string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%d %s", p.PausedAt.UnixMicro(), p.SubscriberID))
	return fmt.Sprintf("%s%x", triggerPrefix, sum[:12])
}

// New returns the pauses in t.
func New(t *tables.Tables) (*Table, error) {
	d := tables.Choose[dialect](t.Dialect, postgreSQL{t}, mySQL{t}, sqlite{t})

	statements, err := tables.Build(t, nil, d.statements)
	if err != nil {
		return nil, err
	}
	return &Table{Statements: statements, dialect: d, tables: t}, nil
}

// Pause pauses the handlers, and returns nil once the database refuses their claims and none can
// still commit. It waits about a minute for open claims before it returns [ErrBusy], and can be
// repeated.
//
// If the error wraps [ErrNotEnforced], the pauses are stored, and instances that use WithPause will
// obey them.
func (t *Table) Pause(ctx context.Context, subscriberIDs ...string) error {
	if err := t.insertRows(ctx, subscriberIDs); err != nil {
		return tables.WrapError("store the pause", err)
	}
	return t.Enforce(ctx, subscriberIDs...)
}

// Enforce is like [Table.Pause] for pauses that are already stored. Its errors wrap [ErrNotEnforced].
func (t *Table) Enforce(ctx context.Context, subscriberIDs ...string) error {
	if err := t.createTriggers(ctx, subscriberIDs); err != nil {
		return fmt.Errorf("%w: %w", ErrNotEnforced, err)
	}
	return nil
}

// Resume resumes the handlers, whether or not they're paused. It then tries for a few seconds to
// drop their triggers, and succeeds even if it can't. See [Table.DropLeftovers].
func (t *Table) Resume(ctx context.Context, subscriberIDs ...string) error {
	err := t.tables.Write(ctx, func(conn tables.Conn) error {
		for _, id := range subscriberIDs {
			if _, err := conn.ExecContext(ctx, t.Statements.remove, pause.Prefix+id, pause.EventID); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return tables.WrapError("delete the pause", err)
	}

	_ = t.DropLeftovers(ctx) // The handlers have resumed either way.
	return nil
}

// DropLeftovers drops the triggers whose pauses have ended. It gives up after a few seconds, since
// a backup can hold its lock for hours.
func (t *Table) DropLeftovers(ctx context.Context) error {
	found, err := t.readPrimary(ctx)
	if err != nil || len(found.leftovers) == 0 {
		return err
	}

	err = t.dialect.dropTriggers(ctx, found.leftovers, limits.FirstPauseLockWait)
	if isLockBusy(err) && wait.Sleep(ctx, limits.FirstPauseLockWait) {
		err = t.dialect.dropTriggers(ctx, found.leftovers, limits.ResumeLockWait)
	}
	if isLockBusy(err) {
		return ErrBusy
	}
	return err
}

// List returns the stored pauses. It works for a read-only role.
func (t *Table) List(ctx context.Context) ([]Pause, error) {
	var found state
	err := t.tables.WithConn(ctx, nil, func(conn *sql.Conn) (err error) {
		found, err = t.read(ctx, t.tables.On(conn))
		return err
	})
	return found.pauses, tables.WrapError("list pauses", err)
}

// ListLeftovers returns the triggers whose pauses have ended. It works for a read-only role, except
// that MySQL only shows triggers to a user with the TRIGGER privilege.
func (t *Table) ListLeftovers(ctx context.Context) ([]Leftover, error) {
	var found state
	err := t.tables.WithConn(ctx, nil, func(conn *sql.Conn) error {
		// There is usually no trigger, and so no need to read the claims table.
		triggers, err := t.readTriggers(ctx, t.tables.On(conn))
		if err == nil && len(triggers) > 0 {
			found, err = t.read(ctx, t.tables.On(conn))
		}
		return err
	})

	var leftovers []Leftover
	for _, name := range found.leftovers {
		leftovers = append(leftovers, Leftover{Name: name, DropSQL: t.dialect.dropByHand(name)})
	}
	return leftovers, tables.WrapError("list the triggers of pauses", err)
}

// IsMySQL reports whether the database is MySQL or MariaDB, where a trigger affects other handlers too.
func (t *Table) IsMySQL() bool {
	_, ok := t.tables.Dialect.(tables.MySQL)
	return ok
}

func (t *Table) insertRows(ctx context.Context, subscriberIDs []string) error {
	return t.tables.Write(ctx, func(conn tables.Conn) error {
		// Sorting keeps two calls from deadlocking.
		for _, id := range slices.Sorted(slices.Values(subscriberIDs)) {
			_, err := conn.ExecContext(ctx, t.Statements.insert, pause.Prefix+id, pause.EventID)
			if err != nil && !t.tables.IsDuplicate(err) {
				return err
			}
		}
		return nil
	})
}

// createTriggers creates the triggers that the handlers' pauses lack.
//
// All handlers' claims queue up behind a request for the table's lock, so each request gives up
// soon and leaves them twice as long to catch up. The requests get longer, because one only succeeds
// if it outlasts every transaction that was open when it began.
func (t *Table) createTriggers(ctx context.Context, subscriberIDs []string) error {
	if t.isVitess() {
		return ErrNoTriggers
	}

	for lockWait := limits.FirstPauseLockWait; ; lockWait *= 2 {
		err := t.tryCreateTriggers(ctx, subscriberIDs, lockWait)
		if err == nil || (!isLockBusy(err) && ctx.Err() == nil) {
			return err
		}
		if lockWait >= limits.LongestPauseLockWait {
			return ErrBusy
		}
		if !wait.Sleep(ctx, 2*lockWait) {
			return fmt.Errorf("%w (%w)", ErrBusy, ctx.Err())
		}
	}
}

func (t *Table) tryCreateTriggers(ctx context.Context, subscriberIDs []string, lockWait time.Duration) error {
	missing, err := t.findUnenforced(ctx, subscriberIDs)
	if err != nil || len(missing) == 0 {
		return err
	}

	createErr := t.dialect.createTriggers(ctx, missing, lockWait)

	// Someone else may have created the triggers first, or resumed a handler in the meantime.
	missing, err = t.findUnenforced(ctx, subscriberIDs)
	if err != nil || len(missing) == 0 {
		return err
	}
	if createErr != nil {
		return fmt.Errorf("can't create trigger %s: %w", missing[0].trigger(), createErr)
	}
	return fmt.Errorf("someone has dropped or disabled trigger %s", missing[0].trigger())
}

func (t *Table) findUnenforced(ctx context.Context, subscriberIDs []string) ([]Pause, error) {
	found, err := t.readPrimary(ctx)
	if err != nil {
		return nil, err
	}
	pauses := found.pauses

	var unenforced []Pause
	for _, id := range slices.Compact(slices.Sorted(slices.Values(subscriberIDs))) {
		i := slices.IndexFunc(pauses, func(p Pause) bool { return p.SubscriberID == id })
		if i < 0 {
			return nil, fmt.Errorf("handler %q isn't paused", id)
		}
		if !pauses[i].IsEnforced {
			unenforced = append(unenforced, pauses[i])
		}
	}
	return unenforced, nil
}

// state holds the stored pauses, and the triggers that belong to none of them.
type state struct {
	pauses    []Pause
	leftovers []string
}

// readPrimary reads in a read-write transaction, which a proxy can't send to a lagging replica.
func (t *Table) readPrimary(ctx context.Context) (state, error) {
	var found state
	err := t.tables.Write(ctx, func(conn tables.Conn) (err error) {
		found, err = t.read(ctx, conn)
		return err
	})
	return found, err
}

func (t *Table) read(ctx context.Context, conn tables.Conn) (state, error) {
	// The triggers are read first. A pause gets its row before its trigger, so a pause that begins
	// in between can't have its trigger mistaken for a leftover.
	isEnabled, err := t.readTriggers(ctx, conn)
	if err != nil {
		return state{}, err
	}

	scan := func(row *sql.Rows, p *Pause) error {
		return row.Scan(&p.SubscriberID, tables.Timestamp{To: &p.PausedAt})
	}

	// The prefix ends with a space, and "!" is the next character after that.
	end := strings.TrimSuffix(pause.Prefix, " ") + "!"
	pauses, err := tables.QueryAll(ctx, conn, scan, t.Statements.list, pause.Prefix, pause.EventID, end)
	if err != nil {
		return state{}, err
	}

	for i := range pauses {
		p := &pauses[i]
		p.SubscriberID = strings.TrimPrefix(p.SubscriberID, pause.Prefix)
		p.IsEnforced = isEnabled[p.trigger()]
		delete(isEnabled, p.trigger())
	}
	return state{pauses: pauses, leftovers: slices.Sorted(maps.Keys(isEnabled))}, nil
}

// readTriggers maps the name of each pause trigger to whether it's enabled.
func (t *Table) readTriggers(ctx context.Context, conn tables.Conn) (map[string]bool, error) {
	triggers := make(map[string]bool)
	if t.isVitess() {
		return triggers, nil
	}

	scan := func(row *sql.Rows) error {
		var name string
		var isEnabled bool
		if err := row.Scan(&name, &isEnabled); err != nil {
			return err
		}

		if triggerName.MatchString(name) {
			triggers[name] = isEnabled
		}
		return nil
	}
	return triggers, tables.QueryEach(ctx, conn, scan, t.Statements.triggers, t.dialect.triggersArgs()...)
}

func (t *Table) isVitess() bool {
	_, ok := t.tables.Dialect.(tables.Vitess)
	return ok
}

func isLockBusy(err error) bool {
	return errors.Is(err, ErrBusy) || sqlstate.IsLockTimeout(err) || drivers.IsDeadlock(err)
}
