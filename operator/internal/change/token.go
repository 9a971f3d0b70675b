package change

import (
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/operator/internal/report"
	"github.com/watermill-idempotency/idempotency/parking"
)

// checkToken returns an error unless token was issued for the change's group or ordering key.
//
// A token limits a bulk change to the events that the user saw. It comes from a
// [report.ParkedGroup], a [report.FailureGroup] or a [KeyQueue], and has the form
// "name.cutoff.group". The outer parts identify the set of events, and the cutoff excludes those
// that joined it later. An outdated token is therefore accepted, because the action leaves the
// newer events alone.
func (c *Change) checkToken(token string) error {
	if token == "" {
		return ErrStale
	}
	if !isSameGroup(token, c.Version()) {
		return fmt.Errorf("%w: this token is for a different group or ordering key; "+
			"look up the group or event again to get the right token", ErrRefused)
	}
	return nil
}

// LimitToListed narrows a prepared change to a group, so that it shows and confirms only the events
// that an earlier token covers. It returns [ErrStale] if they have all left the group, and does
// nothing if token is empty.
func (c *Change) LimitToListed(ctx context.Context, token string) error {
	if token == "" || c.kind != kindGroup {
		return nil
	}
	if err := c.checkToken(token); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	var all, listed int64
	if c.ParkedGroup != nil {
		all = c.ParkedGroup.Events
		if err := c.ParkedGroup.LimitTo(ctx, c.reader, token); err != nil {
			return err
		}
		listed = c.ParkedGroup.Events
	} else {
		all = int64(len(c.FailedGroup))
		c.FailedGroup = failuresCoveredBy(token, c.FailedGroup)
		listed = int64(len(c.FailedGroup))
	}

	if listed == 0 {
		return ErrStale
	}
	if all > listed {
		c.Caution = "This leaves out " + display.Plural(all-listed, "event") + " that failed after the group was listed."
	}
	return nil
}

// isSameGroup reports whether two tokens differ at most in their cutoff. A token that the user
// entered may have any number of parts.
func isSameGroup(a, b string) bool {
	partsA := strings.Split(a, ".")
	partsB := strings.Split(b, ".")
	if len(partsA) != len(partsB) {
		return false
	}

	last := len(partsA) - 1
	return partsA[0] == partsB[0] && partsA[last] == partsB[last]
}

// formatToken builds a token in the format described at [Change.checkToken].
func formatToken(name, cutoff, group string) string {
	return name + "." + cutoff + "." + group
}

// GroupToken identifies a group's current members by their count and the time of the newest
// failure. The subscriber ID is hex-encoded, since it may contain dots.
func GroupToken(g report.FailureGroup) string {
	newest := g[0]
	name := hex.EncodeToString([]byte(newest.SubscriberID))
	cutoff := fmt.Sprintf("%d-%d", newest.FailedAt.UnixNano(), len(g))
	return formatToken(name, cutoff, newest.Group)
}

// failuresCoveredBy returns the events that were already in the group when token was issued. A
// malformed token covers none.
func failuresCoveredBy(token string, g report.FailureGroup) []report.Failure {
	var (
		subscriberID string // Only skipped over, since checkToken has compared it.
		cutoff       int64
		count        int64
	)
	if _, err := fmt.Sscanf(token, "%x.%d-%d.", &subscriberID, &cutoff, &count); err != nil {
		return nil
	}

	covered := report.Filter(g, func(f report.Failure) bool { return f.FailedAt.UnixNano() <= cutoff })

	// A slow commit can add a failure from before the cutoff. There's then no telling which events
	// the user saw.
	if int64(len(covered)) > count {
		return nil
	}
	return covered
}

// KeyQueue is a parked event and all the events with the same ordering key that are waiting behind
// it.
type KeyQueue struct {
	// ids is in queue order, starting with the event itself.
	ids []int64

	// Token has the format described at [Change.checkToken]. Its cutoff is the highest ID, since
	// any event that is parked later gets a higher one.
	Token string
}

// ReadKeyQueue pages through the events behind first. After an error, it returns those that it has
// read so far.
func ReadKeyQueue(ctx context.Context, table backend.ParkingTable, first *report.ParkedEvent) (*KeyQueue, error) {
	ids := []int64{first.ID}
	for {
		last := ids[len(ids)-1]

		// If a query fails after returning some rows, the next one resumes behind them, so only the
		// error of an empty page is returned.
		behind, err := table.List(ctx, parking.Query{SameKeyAs: first.ID, After: last, Limit: report.MaxParked})
		if len(behind) == 0 {
			token := formatToken("key", strconv.FormatInt(slices.Max(ids), 10), digestParked(first))
			return &KeyQueue{ids: ids, Token: token}, err
		}

		for _, event := range behind {
			ids = append(ids, event.ID)
		}
	}
}

// CountBehind counts the events other than the first.
func (q *KeyQueue) CountBehind() int64 {
	return int64(len(q.ids) - 1)
}

// coveredBy returns the IDs of the events that were already parked when token was issued.
func (q *KeyQueue) coveredBy(token string) []int64 {
	_, afterName, _ := strings.Cut(token, ".")
	cutoffText, _, _ := strings.Cut(afterName, ".")
	cutoff := backend.ParseNumber(cutoffText)
	return report.Filter(q.ids, func(id int64) bool { return id <= cutoff })
}
