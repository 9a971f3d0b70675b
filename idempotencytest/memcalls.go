package idempotencytest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

var _ idempotency.CallLedger = (*MemStore)(nil)

// memCall is a record with its holder and the end of the hold.
type memCall struct {
	record    idempotency.CallRecord
	holder    string
	heldUntil time.Time
}

// copy returns the record for a caller to own.
func (c *memCall) copy() *idempotency.CallRecord {
	r := c.record
	r.Request, r.Answer = bytes.Clone(r.Request), bytes.Clone(r.Answer)
	r.IsUnderWay = r.Answer == nil && time.Now().Before(c.heldUntil)
	return &r
}

// BeginCall implements [idempotency.CallLedger].
func (s *MemStore) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("idempotencytest: begin a call: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	call, ok := s.calls[c.CallID]
	if !ok {
		call = s.newCall(c)
	} else if r := call.record; r.Answer != nil || !bytes.Equal(r.Request, c.Request) ||
		now.Sub(r.BegunAt) >= c.Repeat || now.Before(call.heldUntil) && call.holder != c.Holder {
		return call.copy(), nil
	}
	call.record.Attempts++
	call.holder, call.heldUntil = c.Holder, now.Add(c.Timeout)
	return nil, nil
}

// newCall is called with s.mu held.
func (s *MemStore) newCall(c idempotency.CallIntent) *memCall {
	if s.calls == nil {
		s.calls = make(map[idempotency.CallID]*memCall)
	}
	call := &memCall{record: idempotency.CallRecord{CallID: c.CallID, Request: bytes.Clone(c.Request), BegunAt: time.Now()}}
	s.calls[c.CallID] = call
	return call
}

// EndCall implements [idempotency.CallLedger].
func (s *MemStore) EndCall(_ context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	call, ok := s.calls[c.CallID]
	if answer == nil {
		if ok && call.holder == c.Holder && call.record.Attempts == 1 && call.record.Answer == nil {
			delete(s.calls, c.CallID)
		}
		return nil, nil
	}
	if !ok {
		call = s.newCall(c)
	}
	if call.record.Answer == nil {
		call.record.Answer = bytes.Clone(answer)
	}
	return bytes.Clone(call.record.Answer), nil
}

// OpenCalls implements [idempotency.Operator].
func (s *MemStore) OpenCalls(_ context.Context, name string, olderThan time.Duration, limit int) ([]idempotency.CallRecord, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var open []idempotency.CallRecord
	for id, call := range s.calls {
		if call.record.Answer == nil && (name == "" || id.Name == name) && time.Since(call.record.BegunAt) >= olderThan {
			open = append(open, *call.copy())
		}
	}
	slices.SortFunc(open, func(a, b idempotency.CallRecord) int { return a.BegunAt.Compare(b.BegunAt) })
	return open[:min(limit, len(open))], nil
}

// LookupCall implements [idempotency.Operator].
func (s *MemStore) LookupCall(_ context.Context, id idempotency.CallID) (*idempotency.CallRecord, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	call, ok := s.calls[id]
	if !ok {
		return nil, nil
	}
	record := call.copy()
	var newest time.Time
	for other, call := range s.calls {
		if other.Name == id.Name && other != id && call.record.Answer != nil && !call.record.BegunAt.Before(newest) {
			newest, record.Example = call.record.BegunAt, bytes.Clone(call.record.Answer)
		}
	}
	return record, nil
}

// AnswerCall implements [idempotency.Operator].
func (s *MemStore) AnswerCall(_ context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	if !json.Valid(answer) {
		return false, errors.New("idempotencytest: answer a call: the answer is not JSON")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	call, ok := s.calls[id]
	if ok {
		call.record.Answer = bytes.Clone(answer)
	}
	return ok, nil
}

// ForgetCall implements [idempotency.Operator].
func (s *MemStore) ForgetCall(_ context.Context, id idempotency.CallID) (deleted bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	call, ok := s.calls[id]
	if !ok || call.record.Answer != nil || time.Now().Before(call.heldUntil) {
		return false, nil
	}
	delete(s.calls, id)
	return true, nil
}
