package audit

import (
	"context"
	"database/sql"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// keyNamesID is the event ID, subscriber ID and action of the [note] for each [KeyName], whose text is
// the name. This is a storage format.
const keyNamesID = notePrefix + "ordering key"

// KeyName says that a service has passed Name to WithOrderingKey. Operators need it to recognize an
// ordering key in the metadata of an outbox message.
type KeyName struct {
	Name string

	// Since is when the first instance with that option started.
	Since time.Time
}

// KeyNames returns the recorded names, oldest first, or none if the role can't read them.
func (t *Table) KeyNames(ctx context.Context) ([]KeyName, error) {
	var names []KeyName
	err := t.tables.Read(ctx, t.findNotes, []any{keyNamesID}, tables.EachRow(func(row *sql.Rows) error {
		var name KeyName
		if err := row.Scan(&name.Name, tables.Timestamp{To: &name.Since}); err != nil {
			return err
		}

		names = append(names, name)
		return nil
	}))

	slices.SortFunc(names, func(a, b KeyName) int { return a.Since.Compare(b.Since) })
	return names, tables.WrapError("read the name of the ordering key", ignoreDenied(err))
}

// SaveKeyName records a name, unless it's there already or the role can't write it. It fails if
// another instance is adding the name at the same moment.
func (t *Table) SaveKeyName(ctx context.Context, name string) error {
	name = sanitize(name)

	saved, err := t.KeyNames(ctx)
	if err != nil || slices.ContainsFunc(saved, func(k KeyName) bool { return k.Name == name }) {
		return err
	}

	err = t.saveNote(ctx, note{subject: keyNamesID, kind: keyNamesID, identity: name, text: name})
	return tables.WrapError("record the name of the ordering key", err)
}
