package audit

import (
	"context"
	"crypto/sha256"
	"encoding/hex"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// notePrefix begins a [note]'s subject and kind. Searches and lists skip such rows.
const notePrefix = "idempotency: "

// note is a fact about a service's setup. It's stored as a row of the audit log, which needs no
// migration and which a service's role can already write. This is a storage format.
type note struct {
	// subject is the row's event_id, by which notes are looked up.
	subject string

	// kind is the row's action. It's also the subscriber_id, and no handler has it, so retention never
	// deletes the row.
	kind string

	// identity is hashed for the row's id, so that each note has only one row.
	identity string

	// text is the row's changed_by.
	text string
}

// saveNote does nothing if the role can't write the table.
func (t *Table) saveNote(ctx context.Context, n note) error {
	hash := sha256.Sum256([]byte(n.identity))
	rowID := hex.EncodeToString(hash[:16])

	return ignoreDenied(t.tables.Write(ctx, func(conn tables.Conn) error {
		statement := t.insertChanges + tables.Numbered(t.changeValues)
		_, err := conn.ExecContext(ctx, statement, n.subject, rowID, n.kind, n.text, n.kind, "", nil)
		return err
	}))
}
