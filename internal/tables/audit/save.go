package audit

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// maxTextBytes is the size of the event_id column on MySQL. Real event IDs always fit, but other
// values, such as a message's UUID, can be longer.
const maxTextBytes = 1790

// Save records a change that has already committed.
func (t *Table) Save(ctx context.Context, author *Author, subject Subject) error {
	return t.tables.Write(ctx, func(conn tables.Conn) error {
		return t.insert(ctx, conn, author, []Subject{subject})
	})
}

// SaveFinalFailure records the error that an event's OnFinalFailure callbacks have handled. The
// middleware has already logged it, so an inaccessible table isn't an error.
func (t *Table) SaveFinalFailure(ctx context.Context, subject Subject) error {
	author := &Author{User: "OnFinalFailure", Action: FinalFailure}

	if t.claimTime == "" {
		return ignoreDenied(t.Save(ctx, author, subject))
	}
	return ignoreDenied(t.saveAfterClaim(ctx, author, subject))
}

// saveAfterClaim is like [Table.Save], but never dates the change before its event's claim, which
// would make the claim look like that of a later run. With Vitess or Galera, the two rows can get
// their times from different servers' clocks.
func (t *Table) saveAfterClaim(ctx context.Context, author *Author, subject Subject) error {
	return t.tables.Write(ctx, func(conn tables.Conn) error {
		var claimedAt string
		err := conn.Scan(ctx, t.claimTime, []any{subject.SubscriberID, subject.EventID}, &claimedAt)
		if errors.Is(err, sql.ErrNoRows) {
			return t.insert(ctx, conn, author, []Subject{subject})
		}
		if err != nil {
			return err
		}

		_, err = conn.ExecContext(ctx, t.insertNotBefore, append(rowArgs(author, subject), claimedAt)...)
		return err
	})
}

// Receipt is the outcome of [Table.SaveIn]. The zero value has nothing to report.
type Receipt struct {
	author  *Author
	unsaved []Subject
	cause   error
}

// ReportUnsaved calls [Author.OnSaveError] if the change wasn't recorded.
func (r Receipt) ReportUnsaved() {
	if r.cause != nil {
		r.author.OnSaveError(r.unsaved, r.cause)
	}
}

// SaveIn records a change inside the transaction that makes it, using a savepoint so that a failure
// doesn't prevent the change. It returns an error only if the transaction is no longer usable.
// Other failures are kept in the receipt, for the caller to report if the change commits.
func (t *Table) SaveIn(ctx context.Context, conn tables.Conn, author *Author, subjects []Subject) (Receipt, error) {
	if _, err := conn.ExecContext(ctx, "savepoint idempotency_change"); err != nil {
		return Receipt{}, err
	}

	insertErr := t.insert(ctx, conn, author, subjects)
	if insertErr == nil {
		return Receipt{}, nil
	}

	if _, err := conn.ExecContext(ctx, "rollback to savepoint idempotency_change"); err != nil {
		// If the savepoint is gone, the failed insert ended the whole transaction, as a deadlock
		// does on MySQL. That makes the insert's error the one to report.
		return Receipt{}, insertErr
	}
	return Receipt{author: author, unsaved: subjects, cause: insertErr}, nil
}

// insert adds a row for each subject, in a single statement.
func (t *Table) insert(ctx context.Context, conn tables.Conn, author *Author, subjects []Subject) error {
	var values []string
	var args []any
	for _, subject := range subjects {
		values = append(values, t.changeValues)
		args = append(args, rowArgs(author, subject)...)
	}

	statement := t.insertChanges + tables.Numbered(strings.Join(values, ", "))
	_, err := conn.ExecContext(ctx, statement, args...)
	return err
}

// rowArgs returns the arguments of [Statements.changeValues].
func rowArgs(author *Author, subject Subject) []any {
	rowID := rand.Text()
	return []any{
		sanitize(subject.EventID),
		rowID,
		subject.SubscriberID,
		sanitize(author.User),
		author.Action,
		sanitize(subject.Position),
		tables.KeyArg(subject.OrderingKey),
	}
}

// sanitize makes text acceptable to every database, by truncating it and replacing NUL bytes and
// invalid UTF-8.
func sanitize(text string) string {
	if len(text) > maxTextBytes {
		text = text[:maxTextBytes]
	}
	text = strings.ReplaceAll(text, "\x00", "?")
	return strings.ToValidUTF8(text, "?")
}
