package outboxes

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// An outbox's owner is stored as a row of the audit log, which needs no migration and which a
// service's role can already write. This is a storage format:
//
//	event_id       ownerKeyPrefix, followed by the outbox's name
//	id             a constant, so that the primary key allows only one owner
//	subscriber_id  ownerAction, which no handler has, so that retention never deletes the row
//	action         ownerAction
//	changed_by     the service's names, as a JSON array
//
// The names of a service with an empty prefix are "", followed by its handlers' subscriber IDs.
// Each of those starts with HandlerMark.
const (
	ownerKeyPrefix = "idempotency: owner of "
	ownerAction    = "idempotency: outbox owner"

	// HandlerMark tells a handler's subscriber ID from the name of a service.
	HandlerMark = "idempotency: handler "

	// MaxOwnerNames keeps the names within the size of their column on MySQL.
	MaxOwnerNames = 32
)

// Owner returns the names of the service that the outbox belongs to. If it has no owner yet, Owner
// records the last names of candidate, if any. The transaction fails if another service is doing the
// same. Without a usable audit log, Owner returns [ErrNoFailureTable].
func (w FailureWriter) Owner(ctx context.Context, s Session, candidate []string) ([]string, error) {
	owner, err := w.readOrInsertOwner(ctx, s, candidate[max(0, len(candidate)-MaxOwnerNames):])
	if isMissing(err) || isDenied(err) {
		return nil, ErrNoFailureTable
	}
	return owner, err
}

// ReplaceOwner changes the names of the outbox's owner. The transaction fails if they're no longer
// previous. It deletes and inserts, because a service's role needs no UPDATE privilege on the audit
// log.
func (w FailureWriter) ReplaceOwner(ctx context.Context, s Session, previous, names []string) error {
	log, err := w.findLog(ctx, s)
	if err != nil {
		return err
	}
	key := ownerKeyPrefix + w.nameIn(log)

	encodedPrevious, previousErr := json.Marshal(previous)
	encoded, err := json.Marshal(names)
	if err := errors.Join(previousErr, err); err != nil {
		return err
	}

	if err := s.Exec(ctx, log.render(w.statements.deleteOwner), key, string(encodedPrevious)); err != nil {
		return err
	}
	return s.Exec(ctx, log.render(w.statements.insertOwner), key, string(encoded))
}

func (w FailureWriter) readOrInsertOwner(ctx context.Context, s Session, candidate []string) ([]string, error) {
	log, err := w.findLog(ctx, s)
	if err != nil {
		return nil, err
	}
	key := ownerKeyPrefix + w.nameIn(log)

	var owner []string
	scan := func(row *sql.Rows) error {
		var encoded []byte
		if err := row.Scan(&encoded); err != nil {
			return err
		}
		return json.Unmarshal(encoded, &owner)
	}
	err = tables.QueryEach(ctx, s, scan, log.render(w.statements.owner), key)
	if err != nil || len(owner) > 0 || len(candidate) == 0 {
		return owner, err
	}

	encoded, err := json.Marshal(candidate)
	if err != nil {
		return nil, err
	}
	return candidate, s.Exec(ctx, log.render(w.statements.insertOwner), key, string(encoded))
}
