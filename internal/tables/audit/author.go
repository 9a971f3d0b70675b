package audit

import (
	"context"
	"crypto/rand"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// maxText is the size of the column event_id on MySQL. Only texts of other origins can be longer, such as the UUID of a message.
const maxText = 1790

// Author is a person who makes a change.
type Author struct {
	User, Action string
	// NotSaved gets the subjects of a committed change whose record the table has not taken.
	NotSaved func(subjects []Subject, err error)
}

type authorKey struct{}

// WithAuthor returns a context in which changes of parked events are recorded.
func WithAuthor(ctx context.Context, a *Author) context.Context {
	return context.WithValue(ctx, authorKey{}, a)
}

// AuthorOf returns nil if a program makes the change, and not a person.
func AuthorOf(ctx context.Context) *Author {
	a, _ := ctx.Value(authorKey{}).(*Author)
	return a
}

// Save records a change that has committed.
func (t *Table) Save(ctx context.Context, by *Author, s Subject) error {
	return t.tables.Write(ctx, func(conn tables.Conn) error { return t.insert(ctx, conn, by, []Subject{s}) })
}

// SaveIn records a change in the transaction that makes it. If the table does not take the record, that is the first result, and the
// transaction can still commit. After err, it cannot.
func (t *Table) SaveIn(ctx context.Context, conn tables.Conn, by *Author, subjects []Subject) (notSaved, err error) {
	if _, err := conn.ExecContext(ctx, "savepoint idempotency_change"); err != nil {
		return nil, err
	}
	if notSaved = t.insert(ctx, conn, by, subjects); notSaved == nil {
		return nil, nil
	}
	// If the savepoint is gone, the insert's error has ended the transaction, as a deadlock does on MySQL.
	if _, err := conn.ExecContext(ctx, "rollback to savepoint idempotency_change"); err != nil {
		return nil, notSaved
	}
	return notSaved, nil
}

func (t *Table) insert(ctx context.Context, conn tables.Conn, by *Author, subjects []Subject) error {
	var values []string
	var args []any
	for _, s := range subjects {
		values = append(values, t.changeValues)
		args = append(args, storable(s.EventID), rand.Text(), s.SubscriberID, storable(by.User), by.Action, storable(s.Position))
	}
	_, err := conn.ExecContext(ctx, t.insertChanges+tables.Numbered(strings.Join(values, ", ")), args...)
	return err
}

// storable returns a text that all databases take.
func storable(text string) string {
	return strings.ToValidUTF8(strings.ReplaceAll(text[:min(len(text), maxText)], "\x00", "?"), "?")
}
