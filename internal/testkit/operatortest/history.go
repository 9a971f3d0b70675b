package operatortest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/watermill-idempotency/idempotency/operator"
)

// HistoryPage is the JSON of one page of an ordering key's history.
type HistoryPage struct {
	Steps   []Step
	Earlier time.Time
	Gaps    []string
}

// Step is one entry in a [HistoryPage].
type Step struct {
	Time                        time.Time
	Kind, Progress              string
	SubscriberID, EventID, Call string
	Number, Behind              int64
}

// ReadHistory follows an ordering key's history from its latest page to its first, as a script would.
// It continues after an error, as long as the command prints a page.
func ReadHistory(ctx context.Context, store operator.Store, orderingKey string) (pages []HistoryPage, err error) {
	type entry struct{ History *HistoryPage }

	for args := []string{"event", orderingKey, "--json"}; ; {
		var out bytes.Buffer
		var entries []entry
		err = errors.Join(err, operator.Run(ctx, store, args, nil, &out), json.Unmarshal(out.Bytes(), &entries))

		i := slices.IndexFunc(entries, func(e entry) bool { return e.History != nil })
		switch {
		case i < 0 && len(pages) > 0:
			return pages, errors.Join(err, fmt.Errorf("page %d refers to an earlier one that's empty", len(pages)))
		case i < 0:
			return nil, err
		}

		page := *entries[i].History
		pages = append(pages, page)
		if page.Earlier.IsZero() {
			return pages, err
		}
		args = []string{"event", orderingKey, "--json", "--before", page.Earlier.Format(time.RFC3339Nano)}
	}
}

// Subjects returns the ID of the call or event in each step of the pages, oldest first.
func Subjects(pages []HistoryPage) (ids []string) {
	for _, page := range slices.Backward(pages) {
		for _, step := range page.Steps {
			if step.Kind == "call" {
				ids = append(ids, step.Call)
			} else {
				ids = append(ids, step.EventID)
			}
		}
	}
	return ids
}
