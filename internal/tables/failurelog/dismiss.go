package failurelog

import (
	"context"
	"database/sql"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// Dismiss deletes a subscriber's failures, and records each deletion in the audit log. ctx must
// have an [audit.Author]. It returns the event IDs of the failures that it has deleted, even on
// error.
func (t *Table) Dismiss(ctx context.Context, subscriberID string, eventIDs []string) ([]string, error) {
	var dismissed []string

	// With a fixed order, two operators can't deadlock.
	for batch := range slices.Chunk(slices.Sorted(slices.Values(eventIDs)), deleteBatchSize) {
		found, err := t.dismissBatch(ctx, subscriberID, batch)
		if err != nil {
			return dismissed, tables.WrapError("delete the events' saved errors", err)
		}
		dismissed = append(dismissed, found...)
	}
	return dismissed, nil
}

func (t *Table) dismissBatch(ctx context.Context, subscriberID string, eventIDs []string) ([]string, error) {
	var (
		found   []audit.Subject
		receipt audit.Receipt
	)
	err := t.tables.Write(ctx, func(conn tables.Conn) (err error) {
		found, err = t.deleteListed(ctx, conn, subscriberID, eventIDs)
		if err != nil || len(found) == 0 {
			return err
		}

		receipt, err = t.audit.SaveIn(ctx, conn, audit.AuthorFromContext(ctx), found)
		return err
	})
	if err != nil {
		return nil, err
	}

	receipt.ReportUnsaved()
	return eventIDsOf(found), nil
}

// deleteListed deletes failures in conn's transaction, and returns those that existed.
func (t *Table) deleteListed(
	ctx context.Context, conn tables.Conn, subscriberID string, eventIDs []string,
) ([]audit.Subject, error) {
	scan := func(row *sql.Rows, s *audit.Subject) error {
		s.SubscriberID = subscriberID
		return row.Scan(&s.EventID, tables.Text{To: &s.OrderingKey})
	}

	list := listArg(t.tables.Dialect, eventIDs)
	if t.Statements.lockListed == "" {
		return tables.QueryAll(ctx, conn, scan, t.Statements.deleteListed, subscriberID, list)
	}

	found, err := tables.QueryAll(ctx, conn, scan, t.Statements.lockListed, subscriberID, list)
	if err != nil || len(found) == 0 {
		return nil, err
	}

	// Another of the events may have failed since, and mustn't be deleted without a record.
	_, err = conn.ExecContext(ctx, t.Statements.deleteListed, subscriberID, listArg(t.tables.Dialect, eventIDsOf(found)))
	return found, err
}

func eventIDsOf(subjects []audit.Subject) []string {
	var eventIDs []string
	for _, subject := range subjects {
		eventIDs = append(eventIDs, subject.EventID)
	}
	return eventIDs
}

// listArg returns event IDs as a single argument: an array on PostgreSQL, a list in parentheses on
// MySQL, and JSON on SQLite.
func listArg(dialect tables.Dialect, eventIDs []string) any {
	var (
		row   []any
		pairs tables.KeyList
	)
	for _, eventID := range eventIDs {
		row = append(row, eventID)
		pairs = append(pairs, [2]string{eventID})
	}
	return tables.Choose[any](dialect, eventIDs, tables.RowList{row}, pairs)
}
