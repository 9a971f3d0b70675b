// Package parkedevents stores the events that wait for a retry or a person, in the order of their keys.
package parkedevents

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

const (
	// maxMessageBytes bounds one message, which is in memory several times while it is stored or read.
	maxMessageBytes = 128 << 20
	// maxText bounds a stored error, and each text in a list.
	maxText = 4096
	// comparedBytes is how many last bytes of a fingerprint all repeats of an event share, however they are spelled.
	comparedBytes = 24
)

// Table is the table of parked events, which need not exist.
type Table struct {
	Statements
	tables  *tables.Tables
	audit   *audit.Table
	dialect dialect
	marks   tables.Marks
	// events bounds transactions that wait for a claim. They must leave the last connection to the handler that holds it.
	events conns.Limit
	// queues maps each name to its [queue].
	queues sync.Map
	// besideMissed is when the gate last got no second connection.
	besideMissed atomic.Pointer[time.Time]
}

var _ parked.Table = (*Table)(nil)

// New returns the parked events in the tables. events is the limit of their pool.
func New(t *tables.Tables, a *audit.Table, events conns.Limit) (*Table, error) {
	d := tables.Choose[dialect](t.Dialect, postgreSQL{}, mySQL{}, sqlite{})
	marks := d.marks()
	marks["gate"], marks["gateOfPair"] = d.gate("?", "?"), d.gate("asked_line", "asked_event")
	s, err := tables.Build(t, nil, func(in tables.Filler) Statements {
		// Some marks have question marks, so those are numbered afterwards.
		expand := func(text string) string { return in(tables.Numbered(marks.Expand(text))) }
		s := statements(expand)
		if t.Dialect == (tables.PostgreSQL{}) {
			s.Gates, s.finish = expand(gatesOnPostgreSQL), expand(finishOnPostgreSQL)
			s.insertAndCount = expand(countOnPostgreSQL) + s.insert
		}
		return s
	})
	return &Table{Statements: s, tables: t, audit: a, dialect: d, marks: marks, events: events}, err
}

// Pool implements [parked.Table].
func (p *Table) Pool() parked.Pool { return parked.Pool{ID: p.events, Size: cap(p.events)} }

// Park implements [parked.Table].
func (p *Table) Park(ctx context.Context, e parked.Event, f parked.Failure, limits parked.Limits) error {
	a := newArrival(e, f)
	if most := min(cmp.Or(limits.Bytes, maxMessageBytes), maxMessageBytes); a.size.bytes > most {
		return p.tooLarge(ctx, a, fmt.Sprint("and the limit is ", most))
	}
	// An event that is declined is not an error of the transaction, which would cost its connection.
	var declined error
	err := p.transact(ctx, p.events, durable, func(conn tables.Conn) error {
		isClaimed, err := p.awaitClaim(ctx, conn, idempotency.Key{SubscriberID: e.SubscriberID, EventID: e.EventID})
		if err != nil || isClaimed && !f.DespiteClaim {
			declined = parked.ErrClaimed
			return err
		}
		q := p.queueOf(e.Name)
		select {
		case q.parker <- struct{}{}:
			defer func() { <-q.parker }()
		case <-ctx.Done():
			return ctx.Err()
		}
		t, err := p.lockName(ctx, conn, e.Name)
		if err != nil {
			return err
		}
		if declined = t.admit(ctx, a, limits); errors.Is(declined, parked.ErrFull) {
			return t.exec(ctx, p.noteFull, e.Name)
		}
		return declined
	})
	if errors.Is(err, tables.ErrTooLong) {
		return p.tooLarge(ctx, a, "which may count twice; raise max_allowed_packet of the server")
	}
	return cmp.Or(tables.Describe("park an event", err), declined)
}

// tooLarge marks the name as full, because the held message shows nowhere else on the page.
func (p *Table) tooLarge(ctx context.Context, a arrival, limit string) error {
	err := p.withLock(ctx, a.Name, func(t nameTx) error { return t.exec(ctx, p.noteFull, a.Name) })
	return errors.Join(fmt.Errorf("%w: it has %d bytes, %s", parked.ErrTooLarge, a.size.bytes, limit), tables.Describe("park an event", err))
}

// arrival is an event with all that can be computed before its name is locked.
type arrival struct {
	parked.Event
	parked.Failure
	line, eventHash, contentHash, group string
	metadata                            []byte
	size                                usage
}

func newArrival(e parked.Event, f parked.Failure) arrival {
	a := arrival{Event: e, Failure: storable(f), eventHash: hashOf(e.Name, e.EventID), metadata: tables.EncodeMetadata(e.Message)}
	if !f.IsAside && (e.Key != "" || e.EventID != "") {
		a.line = lineOf(e.Name, e.Key, e.EventID)
	}
	content := e.Fingerprint[max(0, len(e.Fingerprint)-comparedBytes):]
	if len(content) == 0 {
		content = e.Message.Payload
	}
	a.contentHash, a.group = hashOf(e.SubscriberID, string(content)), groupOf(a.Failure)
	a.size = usage{1, int64(len(e.Key) + len(e.Context) + len(e.Message.UUID) + len(a.metadata) + len(e.Message.Payload))}
	return a
}

// storable returns the failure as the first row of a line has it.
func storable(f parked.Failure) parked.Failure {
	if f.State == parked.Behind {
		f.State, f.Error, f.Delay = parked.Retrying, "", 0
	}
	f.Error = f.Error[:min(len(f.Error), maxText)]
	return f
}

// groupOf keeps events that may succeed by themselves apart from stuck ones, which a person may discard as a group. Their errors
// may differ only in a status code.
func groupOf(f parked.Failure) string {
	switch {
	case f.State == parked.Stuck:
		return parked.GroupOf(f.Error)
	case f.State == parked.Unavailable && f.Service != "":
		return parked.GroupOfService(f.Service)
	}
	return parked.GroupOf(string(f.State) + ": " + strings.TrimSpace(f.Error))
}

// awaitClaim waits for other deliveries of the event, and makes later ones wait for this transaction. It reports whether one has
// committed.
func (p *Table) awaitClaim(ctx context.Context, conn tables.Conn, key idempotency.Key) (isClaimed bool, err error) {
	if key.EventID == "" {
		return false, nil
	}
	inserted, err := tables.Affected(conn.ExecContext(ctx, p.holdClaim, key.SubscriberID, key.EventID))
	if inserted > 0 {
		_, err = conn.ExecContext(ctx, p.dropClaim, key.SubscriberID, key.EventID)
	}
	return inserted == 0, err
}

// admit inserts the event unless it has a copy. Taking the lock has written a row in any case, so COMMIT waits for the standbys.
func (t nameTx) admit(ctx context.Context, a arrival, limits parked.Limits) error {
	if a.EventID != "" {
		var copies, inLine int
		err := t.conn.Scan(ctx, t.countCopies, []any{a.eventHash, a.contentHash}, &copies, &inLine)
		// A refused copy cannot stand in for an accepted one, whose metadata may be corrected and whose key must wait.
		if err != nil || inLine > 0 || copies > 0 && a.IsAside {
			return err
		}
	}
	if err := t.total.plus(a.size).check("the handler", usage{limits.Events, limits.Bytes}); err != nil {
		return err
	}
	first, err := t.findRow(ctx, t.readFirst, a.line, 0)
	if err != nil {
		return err
	}
	lineTotal, firstID := a.size, int64(0)
	if first != nil {
		total := first.lineTotal.plus(a.size)
		if err := total.check("the ordering key", usage{limits.KeyEvents, limits.KeyBytes}); err != nil {
			return err
		}
		if t.insertAndCount != "" && first.state != parked.Behind {
			firstID = first.id
		} else if err := t.lead(ctx, first, total); err != nil {
			return err
		}
		a.State, lineTotal = parked.Behind, usage{}
	}
	args := []any{
		a.Name, a.line, t.revision, lineTotal.events, lineTotal.bytes, a.size.bytes, a.eventHash, a.contentHash,
		string(a.State), a.group, t.revision, a.Attempts, a.Failures, a.DespiteClaim, a.Delay.Microseconds(), a.SubscriberID, a.EventID,
		blob(a.Error), blob(a.Fingerprint), blob(a.Topic), blob(a.Key), blob(a.Message.UUID), blob(a.Context), a.metadata, blob(a.Message.Payload),
	}
	if t.insertAndCount != "" {
		return t.exec(ctx, t.insertAndCount, append(args, firstID)...)
	}
	if err := t.exec(ctx, t.insert, args...); err != nil {
		return err
	}
	return t.exec(ctx, t.addUsage, 1, a.size.bytes, t.name)
}

func (u usage) check(of string, limit usage) error {
	switch {
	case limit.events > 0 && u.events > limit.events:
		return fmt.Errorf("%w: %s has reached its limit of %d events", parked.ErrFull, of, limit.events)
	case limit.bytes > 0 && u.bytes > limit.bytes:
		return fmt.Errorf("%w: %s has reached its limit of %d bytes", parked.ErrFull, of, limit.bytes)
	}
	return nil
}

// Reschedule implements [parked.Table].
func (p *Table) Reschedule(ctx context.Context, e parked.Leased, f parked.Failure) error {
	f = storable(f)
	group := groupOf(f)
	return tables.Describe("reschedule a parked event", p.withLock(ctx, e.Name, func(t nameTx) error {
		r, err := t.findRow(ctx, p.readRow, e.ID)
		if !r.is(e) {
			return err
		}
		var isCorrected bool
		if err := t.conn.Scan(ctx, p.Outdated, outdatedArgs(e), &isCorrected); err != nil {
			return err
		}
		// The failure of the old payload must not keep the correction from running.
		if isCorrected {
			return t.exec(ctx, p.hold, 0, true, e.ID)
		}
		if r.group != group {
			r.joined = t.revision
		}
		err = t.exec(ctx, p.reschedule, string(f.State), blob(f.Error), group, r.joined, f.Attempts, f.Failures, f.DespiteClaim, f.Delay.Microseconds(), r.id)
		if err != nil || !f.IsAside {
			return err
		}
		if err = t.exec(ctx, p.setAside, r.id); err == nil {
			_, err = t.closeUp(ctx, *r)
		}
		return err
	}))
}

// is reports whether the row still holds the leased event, as the first of its line. A failover or a crash can undo the last commits.
// The database may then give the ID to another event, or bring back an event that was ahead of this one.
func (r *row) is(e parked.Leased) bool {
	return r != nil && r.id == e.ID && r.eventHash == hashOf(e.Name, e.EventID) && r.state != parked.Behind
}
