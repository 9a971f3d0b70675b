// Package ledger stores the calls that handlers make to other services, with their answers.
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

// Table holds the calls of a store. It is safe for concurrent use.
type Table struct {
	Statements
	tables *tables.Tables
}

var _ idempotency.CallLedger = (*Table)(nil)

// Statements are the texts about calls. Package costtest must execute each of them.
type Statements struct {
	// The statements of beginCall run in order until one changes a row.
	beginCall []string

	answerCall, callNotExecuted, readCall, exampleAnswer, openCalls, answerCallByHand, forgetCall string
}

// New returns the calls in the tables.
func New(t *tables.Tables) (*Table, error) {
	s, err := tables.Build(t, nil, tables.Choose(t.Dialect, postgreSQLStatements, mySQLStatements, sqliteStatements))
	return &Table{s, t}, err
}

// BeginCall implements [idempotency.CallLedger].
func (t *Table) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	record, err := t.tryToBegin(ctx, c)
	// On MySQL and SQLite, each statement has its own time. So the other holder's time may have ended between the refusal and the
	// reading of the record. The call would then look uncertain, although it can be repeated.
	if err == nil && c.Repeat > 0 && record != nil && record.Answer == nil && !record.IsUnderWay {
		return t.tryToBegin(ctx, c)
	}
	return record, err
}

func (t *Table) tryToBegin(ctx context.Context, c idempotency.CallIntent) (record *idempotency.CallRecord, err error) {
	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		record = nil
		for _, text := range t.beginCall {
			begun, err := tables.Affected(conn.ExecContext(ctx, text, c.Name, c.Key, string(c.Request), c.Holder, c.Timeout.Seconds(), c.Repeat.Seconds()))
			if err != nil && !t.tables.IsDuplicate(err) || begun > 0 {
				return err
			}
		}
		record = &idempotency.CallRecord{}
		return conn.Scan(ctx, t.readCall, []any{c.Name, c.Key}, callColumns(record)...)
	})
	return record, tables.Describe("begin a call", err)
}

// EndCall implements [idempotency.CallLedger].
func (t *Table) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) (first []byte, err error) {
	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		if answer == nil {
			_, err := conn.ExecContext(ctx, t.callNotExecuted, c.Name, c.Key, c.Holder)
			return err
		}
		return conn.Scan(ctx, t.answerCall, []any{c.Name, c.Key, string(c.Request), c.Holder, string(answer)}, &first)
	})
	return first, tables.Describe("end a call", err)
}

// OpenCalls implements [idempotency.Operator].
func (t *Table) OpenCalls(ctx context.Context, name string, olderThan time.Duration, limit int) (calls []idempotency.CallRecord, err error) {
	err = t.tables.Read(ctx, t.openCalls, []any{name, olderThan.Seconds(), limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var c idempotency.CallRecord
			if err := rows.Scan(callColumns(&c)...); err != nil {
				return err
			}
			calls = append(calls, c)
		}
		return rows.Err()
	})
	return calls, tables.Describe("list open calls", err)
}

// LookupCall implements [idempotency.Operator].
func (t *Table) LookupCall(ctx context.Context, id idempotency.CallID) (record *idempotency.CallRecord, err error) {
	err = t.tables.Read(ctx, t.readCall, []any{id.Name, id.Key}, func(rows *sql.Rows) (err error) {
		if rows.Next() {
			record = &idempotency.CallRecord{}
			err = rows.Scan(callColumns(record)...)
		}
		return errors.Join(err, rows.Err())
	})
	if err == nil && record != nil {
		err = t.tables.Read(ctx, t.exampleAnswer, []any{id.Name, id.Key}, func(rows *sql.Rows) (err error) {
			if rows.Next() {
				err = rows.Scan(&record.Example)
			}
			return errors.Join(err, rows.Err())
		})
	}
	return record, tables.Describe("look up a call", err)
}

// AnswerCall implements [idempotency.Operator].
func (t *Table) AnswerCall(ctx context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	if !json.Valid(answer) {
		return false, tables.Describe("answer a call", errors.New("the answer is not JSON"))
	}
	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		answered, err := tables.Affected(conn.ExecContext(ctx, t.answerCallByHand, string(answer), id.Name, id.Key))
		existed = answered > 0
		return err
	})
	return existed && err == nil, tables.Describe("answer a call", err)
}

// ForgetCall implements [idempotency.Operator].
func (t *Table) ForgetCall(ctx context.Context, id idempotency.CallID) (deleted bool, err error) {
	err = t.tables.Write(ctx, func(conn tables.Conn) error {
		n, err := tables.Affected(conn.ExecContext(ctx, t.forgetCall, id.Name, id.Key))
		deleted = n > 0
		return err
	})
	return deleted && err == nil, tables.Describe("forget a call", err)
}

func callColumns(c *idempotency.CallRecord) []any {
	return []any{&c.Name, &c.Key, &c.Request, &c.Answer, tables.Timestamp{To: &c.BegunAt}, &c.Attempts, &c.IsUnderWay}
}
