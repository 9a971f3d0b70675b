package parkedevents

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency/internal/database/conns"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// transactAudited runs change in a durable transaction, and returns the number of events that it
// changed.
//
// If an operator asked for the change (see [audit.AuthorFromContext]), the audit entries commit in
// the same transaction. That keeps the audit log complete even if the process dies halfway through
// a large group.
func (t *Table) transactAudited(
	ctx context.Context, limit conns.Limit, change func(conn tables.Conn) ([]audit.Subject, error),
) (int64, error) {
	var (
		changed []audit.Subject
		receipt audit.Receipt
	)
	err := t.transact(ctx, limit, durable, func(conn tables.Conn) (err error) {
		changed, err = change(conn)
		if err != nil {
			return err
		}

		receipt, err = t.auditOperatorChange(ctx, conn, changed)
		return err
	})
	if err != nil {
		return 0, err
	}

	receipt.ReportUnsaved()
	return int64(len(changed)), nil
}

// auditOperatorChange adds the changed events to the audit log if an operator changed them.
func (t *Table) auditOperatorChange(
	ctx context.Context, conn tables.Conn, changed []audit.Subject,
) (audit.Receipt, error) {
	author := audit.AuthorFromContext(ctx)
	if author == nil || len(changed) == 0 {
		return audit.Receipt{}, nil
	}
	return t.audit.SaveIn(ctx, conn, author, changed)
}

// auditSubjects describes the rows' events for the audit log.
func (tx nameTx) auditSubjects(ctx context.Context, rows []row) ([]audit.Subject, error) {
	return tx.auditSubjectsWhere(ctx, rows, "true")
}

// auditSubjectsWhere describes only the rows that meet an SQL condition, in which the table's alias
// is p.
func (tx nameTx) auditSubjectsWhere(
	ctx context.Context, rows []row, condition string, conditionArgs ...any,
) ([]audit.Subject, error) {
	list, ids := inListFunc(rows, func(r row) any { return r.id })
	query := tx.expand(`select subscriber_id, event_id, {selectBytes uuid}, {selectBytes topic}, {selectBytes context}
		from {schema}idempotency_parked p {usePrimaryKey} where id in ` + list + " and " + condition + " {noLimit}")
	return tables.QueryAll(ctx, tx.conn, scanAuditSubject, query, append(ids, conditionArgs...)...)
}

func scanAuditSubject(rows *sql.Rows, s *audit.Subject) error {
	var (
		uuid, topic string
		notes       []byte
	)
	err := rows.Scan(
		&s.SubscriberID,
		&s.EventID,
		tables.Text{To: &uuid},
		tables.Text{To: &topic},
		tables.Bytes{To: &notes},
	)
	if err != nil {
		return err
	}

	// The message UUID stands in for a missing event ID.
	if s.EventID == "" {
		s.EventID = uuid
	}
	decoded := decodeNotes(notes)
	s.OrderingKey = string(decoded.OrderingKey)
	s.Position = decoded.Position(topic)
	return nil
}
