package ledger

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// OpenCalls implements [idempotency.Operator].
func (t *Table) OpenCalls(
	ctx context.Context, name string, olderThan time.Duration, limit int,
) ([]idempotency.CallRecord, error) {
	var calls []idempotency.CallRecord
	scan := func(rows *sql.Rows) error {
		var call idempotency.CallRecord
		if err := rows.Scan(callColumns(&call)...); err != nil {
			return err
		}
		calls = append(calls, call)
		return nil
	}

	err := t.tables.Read(ctx, t.Statements.openCalls, []any{name, olderThan.Seconds(), limit}, tables.EachRow(scan))
	return calls, tables.WrapError("list open calls", err)
}

// LookupCall implements [idempotency.Operator]. It returns nil if there is no such call.
func (t *Table) LookupCall(ctx context.Context, id idempotency.CallID) (*idempotency.CallRecord, error) {
	const action = "look up call"

	var record *idempotency.CallRecord
	err := t.readFirstRow(ctx, t.Statements.readCall, id, func(rows *sql.Rows) error {
		record = &idempotency.CallRecord{}
		return rows.Scan(callColumns(record)...)
	})
	if err != nil {
		return record, tables.WrapError(action, err)
	}
	if record == nil {
		return nil, nil
	}

	err = t.readFirstRow(ctx, t.Statements.exampleAnswer, id, func(rows *sql.Rows) error {
		return rows.Scan(&record.Example)
	})
	if !json.Valid(record.Example) {
		record.Example = nil
	}
	return record, tables.WrapError(action, err)
}

// AnswerCall implements [idempotency.Operator].
func (t *Table) AnswerCall(ctx context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	const action = "record call response"

	if !json.Valid(answer) {
		return false, tables.WrapError(action, errors.New("the response isn't valid JSON"))
	}

	existed, err = t.changeRow(ctx, t.Statements.answerCallByHand, string(answer), id.Name, id.Key)
	return existed, tables.WrapError(action, err)
}

// ForgetCall implements [idempotency.Operator].
func (t *Table) ForgetCall(ctx context.Context, id idempotency.CallID) (deleted bool, err error) {
	deleted, err = t.changeRow(ctx, t.Statements.forgetCall, id.Name, id.Key)
	return deleted, tables.WrapError("forget call", err)
}

// readFirstRow runs a query that takes a call's name and key, and calls scan if there's a row.
func (t *Table) readFirstRow(
	ctx context.Context, query string, id idempotency.CallID, scan func(rows *sql.Rows) error,
) error {
	return t.tables.Read(ctx, query, []any{id.Name, id.Key}, func(rows *sql.Rows) error {
		var scanErr error
		if rows.Next() {
			scanErr = scan(rows)
		}
		return errors.Join(scanErr, rows.Err())
	})
}

// changeRow runs a statement in its own transaction, and reports whether it changed a row.
func (t *Table) changeRow(ctx context.Context, statement string, args ...any) (bool, error) {
	var changed int64
	err := t.tables.Write(ctx, func(conn tables.Conn) (err error) {
		changed, err = tables.Affected(conn.ExecContext(ctx, statement, args...))
		return err
	})
	if err != nil {
		return false, err
	}
	return changed > 0, nil
}
