package outboxes

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ErrNoFailureTable means that a forwarder has nowhere to save failures. Its transaction is still
// usable.
var ErrNoFailureTable = errors.New("table " + failureTable + " is missing, " +
	"or the database role doesn't have SELECT, INSERT and DELETE on it")

// Session runs statements in a forwarder's transaction. Their parameters are $1, $2 and so on.
type Session interface {
	tables.Querier
	Exec(ctx context.Context, statement string, args ...any) error
}

// FailureWriter maintains an outbox's [Failure] and its owner on behalf of a forwarder, which has no
// store.
type FailureWriter struct {
	dialect    tables.Dialect
	statements failureStatements
	box        outbox
}

// NewFailureWriter returns a writer for an outbox. qualifiedTable is the table's name, prefixed with
// its quoted schema.
func NewFailureWriter(d tables.Dialect, qualifiedTable string, isSharded bool) FailureWriter {
	nameStart := strings.LastIndexByte(qualifiedTable, '.') + 1
	return FailureWriter{
		dialect:    d,
		statements: newFailureStatements(d, isSharded),
		box:        outbox{schemaPrefix: qualifiedTable[:nameStart], table: qualifiedTable[nameStart:]},
	}
}

// Update saves attempt, unless it's nil or the saved failure outranks it, and deletes a failure
// whose message has left the outbox. It reports whether a failure is saved afterwards. failing has the
// numbers of all the messages that have failed lately, in order.
func (w FailureWriter) Update(ctx context.Context, s Session, attempt *Attempt, failing []int64) (bool, error) {
	log, err := w.findLog(ctx, s)
	if err != nil {
		return false, err
	}
	key := failureKeyPrefix + w.nameIn(log)

	var saved failureRows
	err = tables.QueryEach(ctx, s, saved.scan, log.render(w.statements.list), key)
	if isMissing(err) || isDenied(err) {
		return false, ErrNoFailureTable
	}
	if err != nil {
		return false, err
	}

	current, err := w.currentFailure(ctx, s, saved)
	if err != nil {
		return false, err
	}
	next, err := w.failureToSave(ctx, s, current, attempt)
	if err != nil {
		return false, err
	}
	if next == nil && current != nil {
		isNew := func(number int64) bool { return !slices.Contains(current.Others, number) }
		if !slices.ContainsFunc(current.without(failing), isNew) {
			return true, nil
		}
		next = current
	}

	// Roles have no UPDATE privilege on the audit log. The insert comes first because each statement
	// commits separately on Vitess, where a reader could otherwise find no row.
	if next != nil {
		next.Others = next.without(failing)
		if err := w.insert(ctx, s, log, key, next); err != nil {
			return false, err
		}
	}
	for _, old := range saved {
		if err := s.Exec(ctx, log.render(w.statements.delete), key, old.rowID); err != nil {
			return false, err
		}
	}
	return next != nil, nil
}

// without returns the numbers apart from that of the failure's own message.
func (f Failure) without(numbers []int64) []int64 {
	return slices.DeleteFunc(slices.Clone(numbers), func(number int64) bool { return number == f.Number })
}

// findLog returns the audit log of the store in the outbox's schema. If that schema has no store, it
// falls back to the connection's default schema, whose store lists the outbox too.
func (w FailureWriter) findLog(ctx context.Context, s Session) (outbox, error) {
	log := outbox{table: failureTable}

	switch w.dialect.(type) {
	case tables.PostgreSQL:
		scan := func(row *sql.Rows) error { return row.Scan(&log.schemaPrefix) }
		err := tables.QueryEach(ctx, s, scan, findLogOnPostgreSQL, w.box.schemaPrefix)
		if err == nil && log.schemaPrefix == "" {
			err = ErrNoFailureTable
		}
		return log, err

	case tables.MySQL:
		database := tables.Unquote(strings.TrimSuffix(w.box.schemaPrefix, "."))
		useOutboxSchema := func(*sql.Rows) error {
			log.schemaPrefix = w.box.schemaPrefix
			return nil
		}
		err := tables.QueryEach(ctx, s, useOutboxSchema, findClaimsOnMySQL, database)
		return log, err

	default:
		// On SQLite and Vitess, a store only lists the outboxes in its own schema.
		log.schemaPrefix = w.box.schemaPrefix
		return log, nil
	}
}

// nameIn returns the outbox's name in the given audit log.
func (w FailureWriter) nameIn(log outbox) string {
	box := w.box
	box.isInStoreSchema = box.schemaPrefix == log.schemaPrefix
	return box.name()
}

// currentFailure returns the latest saved failure, or nil if its message isn't waiting anymore.
func (w FailureWriter) currentFailure(ctx context.Context, s Session, saved failureRows) (*Failure, error) {
	if len(saved) == 0 {
		return nil, nil
	}
	latest := &saved[0]

	stamp, err := w.readStamp(ctx, s, latest.Number)
	if err != nil || !stamp.Valid || stamp.Int64 != latest.stamp {
		return nil, err
	}
	return latest, nil
}

// failureToSave returns the failure that replaces current, or nil if attempt shouldn't be saved.
func (w FailureWriter) failureToSave(ctx context.Context, s Session, current *Failure, attempt *Attempt) (*Failure, error) {
	if attempt == nil || current != nil && !current.yieldsTo(*attempt) {
		return nil, nil
	}

	stamp, err := w.readStamp(ctx, s, attempt.Number)
	if err != nil || !stamp.Valid {
		return nil, err
	}

	next := &Failure{Attempt: *attempt, stamp: stamp.Int64}
	if current != nil && current.Number == attempt.Number {
		next.Since = current.Since
		next.EarlierError = current.errorBefore(*attempt)
	}
	return next, nil
}

func (w FailureWriter) insert(ctx context.Context, s Session, log outbox, key string, f *Failure) error {
	details, err := json.Marshal(failureDetails{
		Number:       f.Number,
		Stamp:        f.stamp,
		IsHung:       f.IsHung,
		EarlierBytes: len(f.EarlierError),
		Others:       f.Others,
		Since:        f.Since,
	})
	if err != nil {
		return err
	}
	return s.Exec(ctx, log.render(w.statements.insert), key, rand.Text(), string(details), f.Error+f.EarlierError)
}

// readStamp returns a message's stamp, or NULL if the message has left the outbox.
func (w FailureWriter) readStamp(ctx context.Context, s Session, number int64) (sql.NullInt64, error) {
	var stamp sql.NullInt64
	scan := func(row *sql.Rows) error { return row.Scan(&stamp) }
	err := tables.QueryEach(ctx, s, scan, w.box.render(w.statements.stamp), number)
	return stamp, err
}
