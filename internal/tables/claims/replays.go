package claims

import (
	"context"
	"sync"

	"github.com/watermill-idempotency/idempotency"
)

// replayThreshold is the number of consecutive duplicates after which the next event is expected to
// be one too. A wrong guess costs a new event one extra round trip.
const replayThreshold = 8

// RecordReader runs query with an event's key as its arguments, and returns the results of
// [ReadRecord].
type RecordReader func(ctx context.Context, query string) (record *idempotency.Record, hasStandbys bool, err error)

// Peek is a shortcut for subscribers that are replaying old events. After a run of duplicates, it
// reads the event's record without beginning a transaction. At other times, it does nothing.
// A duplicate then takes just one round trip, unless a proxy routes reads to a standby.
//
// A nil record doesn't mean that the event is new, since another transaction may be about to commit
// its claim. Only an insert waits for that, so the caller must go on to insert the claim.
func (t *Table) Peek(
	ctx context.Context,
	subscriberID string,
	read RecordReader,
) (record *idempotency.Record, hasStandbys bool, err error) {
	if t.peek == "" || !t.replays.isReplaying(subscriberID) {
		return nil, false, nil
	}

	record, hasStandbys, err = read(ctx, t.peek)
	if record == nil {
		t.replays.reset(subscriberID)
	}
	return record, hasStandbys, err
}

// RecordInsert records whether an insert found a duplicate, so that [Table.Peek] can recognize a
// replay.
func (t *Table) RecordInsert(subscriberID string, isDuplicate bool) {
	if isDuplicate {
		t.replays.addDuplicate(subscriberID)
	} else {
		t.replays.reset(subscriberID)
	}
}

// replayDetector counts consecutive duplicates. It does so by subscriber ID, because one subscriber
// may replay while the others receive new events. The zero value is ready to use.
type replayDetector struct {
	mu         sync.Mutex // guards duplicates
	duplicates map[string]int
}

func (r *replayDetector) isReplaying(subscriberID string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.duplicates[subscriberID] >= replayThreshold
}

func (r *replayDetector) addDuplicate(subscriberID string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.duplicates == nil {
		r.duplicates = make(map[string]int)
	}
	r.duplicates[subscriberID]++
}

func (r *replayDetector) reset(subscriberID string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	delete(r.duplicates, subscriberID)
}
