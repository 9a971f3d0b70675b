package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// resolveChange is [prepareChange] for an ID that the user typed, which may be anything that the
// CLI's lists print: an event ID with or without escapes, a parked event's number, or a group.
//
// The web UI doesn't guess like this, because an old link must never lead to a different event.
func (c *cli) resolveChange(ctx context.Context, req changeRequest) (*change, error) {
	// Scripts pass numbers along with --yes. A retry takes the number even if it's also another
	// event's ID, since retrying the wrong event loses no data.
	if req.ActionName == retryName && c.flags.yes {
		prepared, err := prepareChange(ctx, c.store, req)
		if !errors.Is(err, errNothingToChange) {
			return prepared, err
		}
	}

	for _, candidate := range interpretations(req) {
		id, err := resolveID(ctx, c.store, candidate)
		if err != nil {
			return nil, err
		}
		candidate.ID = id

		prepared, err := prepareChange(ctx, c.store, candidate)
		if !errors.Is(err, errNothingToChange) {
			return prepared, err
		}
	}

	act := actions[req.ActionName]
	var suggestion string
	if act.ownerIsHandler() {
		suggestion = suggestSubscriber(ctx, c.store, req.Owner)
	}
	return nil, fmt.Errorf(`%w: no match was found; check the IDs with "idempotency status". This command takes %s.%s`,
		errRefused, act.argsHelp, suggestion)
}

// interpretations returns the requests that the user may have meant, the most literal one first.
func interpretations(req changeRequest) []changeRequest {
	var candidates []changeRequest
	for _, id := range idSpellings(req.ID) {
		candidate := req
		candidate.ID = id
		candidates = append(candidates, candidate)
	}

	if groupAction := actions[req.ActionName].groupAction; groupAction != "" {
		candidate := req
		candidate.ActionName = groupAction
		candidates = append(candidates, candidate)
	}
	return candidates
}

// idSpellings returns id as it was typed, followed by its unescaped form if that differs.
func idSpellings(id string) []string {
	if unescaped := display.Unescape(id); unescaped != id {
		return []string{id, unescaped}
	}
	return []string{id}
}

// resolveID returns the request's ID in the form that its action expects. For a parked event,
// that's the event's number.
func resolveID(ctx context.Context, store reader, req changeRequest) (string, error) {
	if kind := actions[req.ActionName].kind; kind != kindParked && kind != kindKey {
		return req.ID, nil
	}

	return queryWithTimeout(ctx, changeTimeout, func(ctx context.Context) (string, error) {
		return queryParking(store, func(table parkingTable) (string, error) {
			return findParkedNumber(ctx, table, req.Owner, req.ID)
		})
	})
}

// findParkedNumber returns the number of the handler's parked event that has id as its number or
// event ID. It returns "" if no event matches, and refuses to choose if several do.
func findParkedNumber(ctx context.Context, table parkingTable, owner, id string) (string, error) {
	if id == "" {
		return "", nil
	}

	candidates, err := listParked(ctx, table, parking.Query{EventID: id, Limit: maxParked})
	if err != nil {
		return "", err
	}

	byNumber, err := findParked(ctx, table, parseNumber(id))
	if err != nil {
		return "", err
	}
	if byNumber != nil && byNumber.EventID != id {
		candidates = slices.Insert(candidates, 0, *byNumber)
	}

	events := filter(candidates, func(e parkedEvent) bool { return e.belongsTo(owner) })
	if len(events) == 0 {
		return "", nil
	}
	if len(events) > 1 {
		return "", fmt.Errorf("%w: %d parked events have this ID or number; pass one of these numbers instead:%s",
			errRefused, len(events), numberedChoices(events))
	}
	return strconv.FormatInt(events[0].ID, 10), nil
}

// checkSubscriberExists returns an error unless the handler has claims or failed events, or has
// ever run with parking. It keeps a mistyped ID from looking like an empty result.
func checkSubscriberExists(ctx context.Context, store reader, id string) error {
	stats, statsErr := store.Stats(ctx)
	failed, failuresErr := listFailures(ctx, store, anyEventID, maxItems)
	names, parkingErr := listParkingNames(ctx, store)

	hasClaims := statsOf(stats, id).Claims > 0
	hasFailures := slices.ContainsFunc(failed, func(f failure) bool { return f.SubscriberID == id })
	hasParking := slices.ContainsFunc(names, func(name parked.Name) bool {
		subscriberID := cmp.Or(name.SubscriberID, name.Name)
		return name.Name == id || subscriberID == id
	})
	if hasClaims || hasFailures || hasParking {
		return nil
	}

	// The handler may be in a table that couldn't be read.
	if err := cmp.Or(statsErr, failuresErr, parkingErr); err != nil {
		return err
	}
	return fmt.Errorf(`subscriber ID %q wasn't found in this database; run "idempotency status" to list the IDs.%s`,
		id, suggestSubscriber(ctx, store, id))
}
