package tables

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

var _ idempotency.CallLedger = (*Tables)(nil)

// BeginCall implements [idempotency.CallLedger].
func (t *Tables) BeginCall(ctx context.Context, c idempotency.CallIntent) (record *idempotency.CallRecord, err error) {
	err = t.write(ctx, func(conn Conn) error {
		record = nil
		for _, text := range t.beginCall {
			begun, err := affected(conn.ExecContext(ctx, text, c.Name, c.Key, string(c.Request), c.Holder, c.Timeout.Seconds(), c.Repeat.Seconds()))
			if err != nil && !t.IsDuplicate(err) || begun > 0 {
				return err
			}
		}
		record = &idempotency.CallRecord{}
		return conn.Scan(ctx, t.readCall, []any{c.Name, c.Key}, callColumns(record)...)
	})
	return record, describe("begin a call", err)
}

// EndCall implements [idempotency.CallLedger].
func (t *Tables) EndCall(ctx context.Context, c idempotency.CallIntent, answer []byte) (first []byte, err error) {
	err = t.write(ctx, func(conn Conn) error {
		if answer == nil {
			_, err := conn.ExecContext(ctx, t.callNotExecuted, c.Name, c.Key, c.Holder)
			return err
		}
		return conn.Scan(ctx, t.answerCall, []any{c.Name, c.Key, string(c.Request), c.Holder, string(answer)}, &first)
	})
	return first, describe("end a call", err)
}

// OpenCalls implements [idempotency.Operator].
func (t *Tables) OpenCalls(ctx context.Context, name string, olderThan time.Duration, limit int) (calls []idempotency.CallRecord, err error) {
	err = t.read(ctx, t.openCalls, []any{name, olderThan.Seconds(), limit}, func(rows *sql.Rows) error {
		for rows.Next() {
			var c idempotency.CallRecord
			if err := rows.Scan(callColumns(&c)...); err != nil {
				return err
			}
			calls = append(calls, c)
		}
		return rows.Err()
	})
	return calls, describe("list open calls", err)
}

// LookupCall implements [idempotency.Operator].
func (t *Tables) LookupCall(ctx context.Context, id idempotency.CallID) (record *idempotency.CallRecord, err error) {
	err = t.read(ctx, t.readCall, []any{id.Name, id.Key}, func(rows *sql.Rows) (err error) {
		if rows.Next() {
			record = &idempotency.CallRecord{}
			err = rows.Scan(callColumns(record)...)
		}
		return errors.Join(err, rows.Err())
	})
	if err == nil && record != nil {
		err = t.read(ctx, t.exampleAnswer, []any{id.Name, id.Key}, func(rows *sql.Rows) (err error) {
			if rows.Next() {
				err = rows.Scan(&record.Example)
			}
			return errors.Join(err, rows.Err())
		})
	}
	return record, describe("look up a call", err)
}

// AnswerCall implements [idempotency.Operator].
func (t *Tables) AnswerCall(ctx context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	if !json.Valid(answer) {
		return false, describe("answer a call", errors.New("the answer is not JSON"))
	}
	err = t.write(ctx, func(conn Conn) error {
		answered, err := affected(conn.ExecContext(ctx, t.answerCallByHand, string(answer), id.Name, id.Key))
		existed = answered > 0
		return err
	})
	return existed && err == nil, describe("answer a call", err)
}

// ForgetCall implements [idempotency.Operator].
func (t *Tables) ForgetCall(ctx context.Context, id idempotency.CallID) (deleted bool, err error) {
	err = t.write(ctx, func(conn Conn) error {
		n, err := affected(conn.ExecContext(ctx, t.forgetCall, id.Name, id.Key))
		deleted = n > 0
		return err
	})
	return deleted && err == nil, describe("forget a call", err)
}

func callColumns(c *idempotency.CallRecord) []any {
	return []any{&c.Name, &c.Key, &c.Request, &c.Answer, Timestamp{&c.BegunAt}, &c.Attempts, &c.IsUnderWay}
}
