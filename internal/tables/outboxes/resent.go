package outboxes

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
)

// maxReadForResent covers the messages that one transaction resends, and some that the service stores
// meanwhile.
const maxReadForResent = 2 * maxChangedMessages

var errNotSearched = errors.New("the outbox is missing, or has too many messages to search")

// FindResent returns the new number of a message that was resent to the named outbox, or 0 if it has
// left. It fails if it can't tell. id is the message's event ID or else its UUID, and resentAt is the
// time of its audit record.
func (t *Tables) FindResent(ctx context.Context, name, id string, resentAt time.Time) (int64, error) {
	box, found, err := t.findByName(ctx, name)
	if err != nil || !found {
		return 0, cmp.Or(err, errNotSearched)
	}

	// The record was written just after the message, though perhaps by another server's clock.
	numbers, err := t.numbersStoredBefore(ctx, box, resentAt.Add(time.Second), MaxCounted)
	if err != nil {
		return 0, box.readError(err)
	}

	// No index has the ID, so the messages are read one by one, starting with the likeliest.
	for _, number := range slices.Backward(numbers[max(len(numbers)-maxReadForResent, 0):]) {
		msg, err := t.Message(ctx, name, number, NoContent)
		if err != nil {
			return 0, err
		}
		if msg != nil && cmp.Or(msg.EventID, msg.UUID) == id {
			return number, nil
		}
	}

	if len(numbers) > maxReadForResent {
		return 0, errNotSearched
	}
	return 0, nil
}
