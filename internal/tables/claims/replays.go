package claims

import (
	"context"
	"sync"

	"github.com/watermill-idempotency/idempotency"
)

// replayAfter is how many duplicates in a row make another one likely. A wrong guess costs a new event one round trip.
const replayAfter = 8

// replays counts the duplicates in a row for each subscriber, because one may replay while the others get new events.
type replays struct {
	mu         sync.Mutex
	duplicates map[string]int
}

// RecordReader executes a query for an event's key, and returns the results of [ReadRecord].
type RecordReader func(ctx context.Context, query string) (record *idempotency.Record, hasStandbys bool, err error)

// Peek reads an event's record without a transaction if its subscriber is in a replay. A nil record proves nothing, because only
// the insert of a claim waits for other transactions.
func (t *Table) Peek(ctx context.Context, subscriberID string, read RecordReader) (record *idempotency.Record, hasStandbys bool, err error) {
	if t.peek == "" || !t.replays.has(subscriberID) {
		return nil, false, nil
	}
	if record, hasStandbys, err = read(ctx, t.peek); record == nil {
		t.Count(subscriberID, false)
	}
	return record, hasStandbys, err
}

// Count notes the result of an insert for [Table.Peek].
func (t *Table) Count(subscriberID string, isDuplicate bool) {
	r := &t.replays
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case !isDuplicate:
		delete(r.duplicates, subscriberID)
	case r.duplicates == nil:
		r.duplicates = map[string]int{subscriberID: 1}
	default:
		r.duplicates[subscriberID]++
	}
}

func (r *replays) has(subscriberID string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.duplicates[subscriberID] >= replayAfter
}
