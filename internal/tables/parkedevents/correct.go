package parkedevents

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// Correct implements [parked.Operator].
func (p *Table) Correct(ctx context.Context, c parked.Correction) error {
	// A correction that is declined is not an error of the transaction, which would cost its connection.
	var declined error
	_, err := p.change(ctx, p.events, func(conn tables.Conn) ([]audit.Subject, error) {
		// The first check spares the person the wait for a retry that has its lease. If a retry has lost that, only its claim shows that
		// it runs. The second check sees what has happened during the wait.
		m, err := p.readMessage(ctx, conn, c.ID, 0)
		if declined = m.check(c); err != nil || declined != nil {
			return nil, err
		}
		awaited := m.claim.Key
		if _, err := p.awaitClaim(ctx, conn, awaited); err != nil {
			return nil, err
		}
		t, err := p.lockName(ctx, conn, c.Name)
		if err != nil {
			return nil, err
		}
		m, err = p.readMessage(ctx, conn, c.ID, maxMessageBytes)
		if declined = m.check(c); declined == nil && !bytes.Equal(notesOf(m.notes).Payload(m.payload), c.Replaces) {
			declined = parked.ErrChanged
		}
		if err != nil || declined != nil {
			return nil, err
		}
		// A retry has saved another event ID meanwhile, and may hold that claim.
		if m.claim.Key != awaited {
			return nil, errChanged
		}
		// The record needs the notes, which are smaller before the correction.
		subjects, err := t.subjects(ctx, []row{m.row})
		if err != nil {
			return nil, err
		}
		return subjects, t.correct(ctx, m.row, m.notes, c.Payload)
	})
	if errors.Is(err, tables.ErrTooLong) {
		return fmt.Errorf("%w: the payload does not fit into max_allowed_packet of the server; shorten it, or raise that", parked.ErrDeclined)
	}
	return cmp.Or(tables.Describe("correct a parked event", err), declined)
}

// selectMessage counts the retry of a message without an event ID as running until its end is saved. An older release does not save the
// ID that it claims, so that claim cannot be found.
const selectMessage = `select held_until > {now} or event_id = '' and leases > 0, despite_claim or (
		select count(*) from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id
	) > 0, {bytes substr(context, 1, ?)}, {bytes substr(payload, 1, ?)} from {schema}idempotency_parked p where id = ? limit 1`

// storedMessage has what a correction needs.
type storedMessage struct {
	row
	isRunning, hasClaim bool
	notes, payload      []byte
}

// readMessage returns the zero value if the event is gone. It cuts the notes and the payload after maxBytes.
func (p *Table) readMessage(ctx context.Context, conn tables.Conn, id int64, maxBytes int) (m storedMessage, err error) {
	rows, err := queryAll(ctx, conn, scanRow, p.readRow, id)
	if err != nil || len(rows) == 0 {
		return m, err
	}
	m.row = rows[0]
	err = conn.Scan(ctx, p.expand(selectMessage), []any{maxBytes, maxBytes, id},
		&m.isRunning, &m.hasClaim, tables.Bytes{To: &m.notes}, tables.Bytes{To: &m.payload})
	if errors.Is(err, sql.ErrNoRows) {
		return storedMessage{}, nil
	}
	return m, err
}

// check returns why the event cannot be corrected now, or nil.
func (m storedMessage) check(c parked.Correction) error {
	switch {
	case m.id == 0 || m.name != c.Name:
		return parked.ErrChanged
	case m.isRunning:
		return fmt.Errorf("%w: a retry of the event is running; try again when it has ended", parked.ErrDeclined)
	case m.hasClaim:
		return fmt.Errorf("%w: this event ID was processed, skipped or discarded before; look it up, and follow the advice there", parked.ErrDeclined)
	// A new time in the payload could take an old event past the replay horizon.
	case m.line == "" && m.claim.EventID != "" && !m.hadNoID:
		return fmt.Errorf("%w: the replay horizon has refused the event, so it may have been processed; check its effects by hand", parked.ErrDeclined)
	}
	return nil
}

// correct adds the payload to the notes of a row, and lets it count for the limits.
func (t nameTx) correct(ctx context.Context, r row, notes, payload []byte) error {
	// Above Read Committed, a retry whose claim waits for this transaction has an older snapshot. After this lock, PostgreSQL refuses
	// the weaker lock of [Statements.Outdated] to that retry, which then begins again.
	if err := t.conn.Scan(ctx, t.expand("select id from {schema}idempotency_parked where id = ? limit 1 {forUpdate}"), []any{r.id}, new(int64)); err != nil {
		return err
	}
	corrected := withCorrection(notes, payload)
	growth := usage{bytes: int64(len(corrected) - len(notes))}
	if err := t.exec(ctx, t.expand("update {schema}idempotency_parked set context = ?, bytes = bytes + ? where id = ?"), corrected, growth.bytes, r.id); err != nil {
		return err
	}
	// The ID may have come from the payload that is replaced. Nothing has committed under it, so the next retry may find another.
	if r.hadNoID {
		if err := t.exec(ctx, t.forgetID, hashOf(t.name, ""), r.id); err != nil {
			return err
		}
	}
	first, err := &r, error(nil)
	if r.state == parked.Behind {
		first, err = t.findRow(ctx, t.readFirst, r.line, 0)
	} else {
		err = t.execOn(ctx, []row{r}, makeDue)
	}
	if err != nil || first == nil {
		return cmp.Or(err, errChanged)
	}
	if err := t.lead(ctx, first, first.lineTotal.plus(growth)); err != nil {
		return err
	}
	return t.exec(ctx, t.addUsage, 0, growth.bytes, t.name)
}

// withCorrection sets [parked.Notes.Correction], and keeps the fields that only a later release knows.
func withCorrection(notes, payload []byte) []byte {
	var stored map[string]json.RawMessage
	// Notes that cannot be read are of no use, and marshaling cannot fail for these types.
	if _ = json.Unmarshal(notes, &stored); stored == nil {
		stored = make(map[string]json.RawMessage)
	}
	// Package json would make several copies of a large payload.
	delete(stored, "correction")
	others, _ := json.Marshal(stored)
	notes = make([]byte, 0, base64.StdEncoding.EncodedLen(len(payload))+len(others)+len(`"correction":"",`))
	notes = append(base64.StdEncoding.AppendEncode(append(notes, `{"correction":"`...), payload), '"')
	if len(stored) > 0 {
		notes = append(notes, ',')
	}
	return append(notes, others[1:]...)
}

// notesOf ignores notes that cannot be read, so that their event can still be shown and discarded. Each retry logs them.
func notesOf(stored []byte) (n parked.Notes) {
	_ = json.Unmarshal(stored, &n)
	return n
}
