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

// releasedHolder replaces the holder of a call that anyone may retry.
const releasedHolder = "released"

var _ idempotency.CallLedger = (*MemStore)(nil)

// BeginCall implements [idempotency.CallLedger].
func (s *MemStore) BeginCall(ctx context.Context, c idempotency.CallIntent) (*idempotency.CallRecord, error) {
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("idempotencytest: record call attempt: %w", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	now := time.Now()
	call, exists := s.calls[c.CallID]
	if exists && !call.allowsRetry(c, now) {
		return call.copyRecord(), nil
	}
	if !exists {
		call = s.addCallLocked(c)
	}

	call.record.Attempts++
	call.holder = c.Holder
	call.heldUntil = now.Add(c.Timeout)
	return nil, nil
}

// EndCall implements [idempotency.CallLedger].
func (s *MemStore) EndCall(_ context.Context, c idempotency.CallIntent, answer []byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	call, exists := s.calls[c.CallID]

	if c.FailedHolder != "" {
		if exists && call.holder == c.FailedHolder {
			call.holder = releasedHolder
		}
		return nil, nil
	}

	// A nil answer means that this attempt wasn't executed. The record has to stay if any other
	// attempt may have been.
	if answer == nil {
		isOnlyAttempt := exists && call.holder == c.Holder && call.record.Attempts == 1
		if isOnlyAttempt && !call.hasResponse() {
			delete(s.calls, c.CallID)
		}
		return nil, nil
	}

	if !exists {
		call = s.addCallLocked(c)
	}
	if !call.hasResponse() {
		call.record.Answer = bytes.Clone(answer)
	}
	return bytes.Clone(call.record.Answer), nil
}

// OpenCalls implements [idempotency.Operator].
func (s *MemStore) OpenCalls(
	_ context.Context, name string, olderThan time.Duration, limit int,
) ([]idempotency.CallRecord, error) {
	if limit < 0 {
		return nil, nil
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	var open []idempotency.CallRecord
	for id, call := range s.calls {
		isSelected := name == "" || id.Name == name
		if isSelected && !call.hasResponse() && time.Since(call.record.BegunAt) >= olderThan {
			open = append(open, *call.copyRecord())
		}
	}

	slices.SortFunc(open, func(a, b idempotency.CallRecord) int { return a.BegunAt.Compare(b.BegunAt) })
	return open[:min(limit, len(open))], nil
}

// LookupCall implements [idempotency.Operator].
func (s *MemStore) LookupCall(_ context.Context, id idempotency.CallID) (*idempotency.CallRecord, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	call, exists := s.calls[id]
	if !exists {
		return nil, nil
	}

	record := call.copyRecord()
	record.Example = s.exampleResponseLocked(id)
	return record, nil
}

// AnswerCall implements [idempotency.Operator].
func (s *MemStore) AnswerCall(_ context.Context, id idempotency.CallID, answer []byte) (existed bool, err error) {
	if !json.Valid(answer) {
		return false, errors.New("idempotencytest: record call response: the response isn't valid JSON")
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	call, exists := s.calls[id]
	if !exists {
		return false, nil
	}

	call.record.Answer = bytes.Clone(answer)
	return true, nil
}

// ForgetCall implements [idempotency.Operator].
func (s *MemStore) ForgetCall(_ context.Context, id idempotency.CallID) (deleted bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	call, exists := s.calls[id]
	if !exists || call.hasResponse() || time.Now().Before(call.heldUntil) {
		return false, nil
	}

	delete(s.calls, id)
	return true, nil
}

func (s *MemStore) addCallLocked(intent idempotency.CallIntent) *memCall {
	if s.calls == nil {
		s.calls = make(map[idempotency.CallID]*memCall)
	}

	call := &memCall{
		record: idempotency.CallRecord{
			CallID:      intent.CallID,
			Request:     bytes.Clone(intent.Request),
			Event:       intent.Event,
			OrderingKey: intent.OrderingKey,
			BegunAt:     time.Now(),
		},
	}
	s.calls[intent.CallID] = call
	return call
}

// exampleResponseLocked returns the response to the newest other call with the same name, or nil if
// there's none.
func (s *MemStore) exampleResponseLocked(id idempotency.CallID) []byte {
	var newest idempotency.CallRecord
	for otherID, other := range s.calls {
		isCandidate := otherID.Name == id.Name && otherID != id && other.hasResponse()
		if isCandidate && !other.record.BegunAt.Before(newest.BegunAt) {
			newest = other.record
		}
	}
	return bytes.Clone(newest.Answer)
}

// memCall is the stored state of one external call.
type memCall struct {
	record idempotency.CallRecord

	// holder identifies who began the latest attempt. Nobody else may retry the call before
	// heldUntil.
	holder    string
	heldUntil time.Time
}

func (c *memCall) hasResponse() bool {
	return c.record.Answer != nil
}

// allowsRetry applies the rules that [idempotency.CallLedger] sets for a call that already has a
// record.
func (c *memCall) allowsRetry(intent idempotency.CallIntent, now time.Time) bool {
	if c.hasResponse() {
		return false
	}

	isSameRequest := bytes.Equal(c.record.Request, intent.Request)
	isWithinRetryWindow := now.Sub(c.record.BegunAt) < intent.Repeat
	hasOtherHolder := now.Before(c.heldUntil) && c.holder != intent.Holder && c.holder != releasedHolder
	return isSameRequest && isWithinRetryWindow && !hasOtherHolder
}

// copyRecord returns an up-to-date deep copy that the caller is free to modify.
func (c *memCall) copyRecord() *idempotency.CallRecord {
	record := c.record
	record.Request = bytes.Clone(record.Request)
	record.Answer = bytes.Clone(record.Answer)
	record.IsUnderWay = !c.hasResponse() && time.Now().Before(c.heldUntil)
	return &record
}
