package operator

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/watermill-idempotency/idempotency"
)

// call is a stored call to an external service, together with the events that depend on it.
type call struct {
	idempotency.CallRecord

	// These shadow the record's byte slices, which the JSON output would encode as base64. Example
	// is empty in lists.
	Request json.RawMessage
	Answer  json.RawMessage
	Example json.RawMessage `json:",omitempty"`

	// Waiting has the events that failed because of this call.
	Waiting []failure
}

func newCall(record idempotency.CallRecord) call {
	return call{
		CallRecord: record,
		Request:    record.Request,
		Answer:     record.Answer,
		Example:    record.Example,
	}
}

// State describes the call in a sentence.
func (c call) State() string {
	switch {
	case c.Answer != nil:
		return "This call has a saved response, which the handler will reuse instead of making the call again."
	case c.IsUnderWay:
		return "This call may still be in progress."
	default:
		return "No response was recorded, so this call may or may not have been executed."
	}
}

// findCalls returns the calls whose ID, in the form "name/key", equals id. Names and operation keys
// may contain slashes themselves, so each slash is tried as the separator.
func findCalls(ctx context.Context, store reader, id string) ([]call, error) {
	if !isStorable(id) {
		return nil, nil
	}

	var calls []call
	for i, char := range id {
		if char != '/' {
			continue
		}

		record, err := store.LookupCall(ctx, idempotency.CallID{Name: id[:i], Key: id[i+1:]})
		if err != nil {
			return calls, err
		}
		if record != nil {
			calls = append(calls, newCall(*record))
		}
	}
	return calls, nil
}

// withWaitingEvents returns a copy of calls in which each call has the failed events that it
// caused.
func withWaitingEvents(calls []call, failed []failure) []call {
	failedByCall := make(map[string][]failure)
	for _, f := range failed {
		failedByCall[f.Call] = append(failedByCall[f.Call], f)
	}

	calls = slices.Clone(calls)
	for i, c := range calls {
		calls[i].Waiting = failedByCall[c.String()]
	}
	return calls
}
