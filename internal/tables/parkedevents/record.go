package parkedevents

import (
	"cmp"
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// change runs do in a transaction, and returns how many events it has changed. If a person has asked for that, the record commits with
// the change. So it is complete even if the process dies in the middle of a large group.
func (p *Table) change(ctx context.Context, limit conns.Limit, do func(conn tables.Conn) ([]audit.Subject, error)) (int64, error) {
	by := audit.AuthorOf(ctx)
	var changed []audit.Subject
	var notSaved error
	err := p.transact(ctx, limit, durable, func(conn tables.Conn) (err error) {
		notSaved = nil
		if changed, err = do(conn); err == nil && by != nil && len(changed) > 0 {
			notSaved, err = p.audit.SaveIn(ctx, conn, by, changed)
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	if notSaved != nil {
		by.NotSaved(changed, notSaved)
	}
	return int64(len(changed)), nil
}

// subjects describes rows for the record. The UUID stands in for a missing event ID.
func (t nameTx) subjects(ctx context.Context, rows []row) ([]audit.Subject, error) {
	return t.subjectsIf(ctx, rows, "true")
}

// subjectsIf leaves out each row p that does not meet the condition.
func (t nameTx) subjectsIf(ctx context.Context, rows []row, condition string, args ...any) ([]audit.Subject, error) {
	scan := func(rows *sql.Rows, s *audit.Subject) error {
		var uuid, topic string
		var notes []byte
		err := rows.Scan(&s.SubscriberID, &s.EventID, encodedText{&uuid}, encodedText{&topic}, tables.Bytes{To: &notes})
		s.EventID, s.Position = cmp.Or(s.EventID, uuid), notesOf(notes).Position(topic)
		return err
	}
	list, ids := listOf(rows, func(r row) any { return r.id })
	return queryAll(ctx, t.conn, scan, t.expand(`select subscriber_id, event_id, {bytes uuid}, {bytes topic}, {bytes context}
		from {schema}idempotency_parked p {byID} where id in `+list+" and "+condition+" {bounded}"), append(ids, args...)...)
}
