package operator

import (
	"context"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/parking"
)

// keyQueue is a parked event and all the events with the same ordering key that are waiting behind
// it.
type keyQueue struct {
	// ids is in ascending order, starting with the event itself.
	ids []int64

	// token has the format described at [change.checkToken]. Its cutoff is the last ID, since
	// any event that is parked later gets a higher one.
	token string
}

// readKeyQueue pages through the events behind first. After an error, it returns those that it has
// read so far.
func readKeyQueue(ctx context.Context, table parkingTable, first *parkedEvent) (*keyQueue, error) {
	ids := []int64{first.ID}
	for {
		last := ids[len(ids)-1]

		// If a query fails after returning some rows, the next one resumes behind them, so only the
		// error of an empty page is returned.
		behind, err := table.List(ctx, parking.Query{SameKeyAs: first.ID, After: last, Limit: maxParked})
		if len(behind) == 0 {
			token := formatToken("key", strconv.FormatInt(last, 10), first.digest())
			return &keyQueue{ids: ids, token: token}, err
		}

		for _, event := range behind {
			ids = append(ids, event.ID)
		}
	}
}

func (q *keyQueue) countBehind() int64 {
	return int64(len(q.ids) - 1)
}

// coveredBy returns the IDs of the events that were already parked when token was issued.
func (q *keyQueue) coveredBy(token string) []int64 {
	_, afterName, _ := strings.Cut(token, ".")
	cutoffText, _, _ := strings.Cut(afterName, ".")
	cutoff := parseNumber(cutoffText)
	return filter(q.ids, func(id int64) bool { return id <= cutoff })
}
