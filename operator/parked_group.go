package operator

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/core/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
	"github.com/watermill-idempotency/idempotency/parking"
)

// parkedGroup is a set of one handler's parked events that failed in the same way.
type parkedGroup struct {
	parking.Group

	// Only is the group's event if it has just one, which the overview then shows in place of the
	// group. It's set by [listParkedGroups].
	Only *parkedEvent `json:"-"`

	// Errors counts the group's distinct errors. It's set by [findParkedGroup].
	Errors parked.Errors `json:"-"`
}

func newParkedGroup(group parking.Group) parkedGroup {
	group.Error = fault.ForOperators(group.Error)
	return parkedGroup{Group: group}
}

// IsConflict reports whether the events were rejected because different events have the same IDs.
func (g parkedGroup) IsConflict() bool {
	return fault.IsConflict(g.Error)
}

// Label says what the events are waiting for, with counts if they aren't all in the same state.
func (g parkedGroup) Label() string {
	counts := []struct {
		state  parking.State
		events int64
	}{
		{state: parking.Stuck, events: g.Stuck},
		{state: parking.Unavailable, events: g.Unavailable},
		{state: parking.Retrying, events: g.Events - g.Stuck - g.Unavailable},
	}

	var parts []string
	for _, count := range counts {
		label := parkedStateLabels[count.state]
		switch {
		case count.events == g.Events:
			parts = append(parts, label)
		case count.events > 1 && count.state == parking.Stuck:
			parts = append(parts, display.Count(count.events)+" need attention")
		case count.events > 0:
			parts = append(parts, display.Count(count.events)+" "+label)
		}
	}
	return strings.Join(parts, ", ")
}

// listParkedGroups returns the groups of all handlers. Loading Only takes a query per group, so
// that's done just for the given page. After an error, it returns what it has read so far.
func listParkedGroups(ctx context.Context, table parkingTable, page int) ([]parkedGroup, error) {
	rows, err := table.Groups(ctx, maxParked)

	var groups []parkedGroup
	for _, row := range rows {
		groups = append(groups, newParkedGroup(row))
	}
	if err != nil {
		return groups, err
	}

	shown := onPage(groups, page)
	for i, group := range shown {
		if group.Events != 1 {
			continue
		}

		shown[i].Only, err = findParked(ctx, table, group.First)
		if err != nil {
			return groups, err
		}
	}
	return groups, nil
}

// findParkedGroup returns a handler's group with its errors, or nil if there is no such group.
func findParkedGroup(ctx context.Context, table parkingTable, nameOrID, groupID string) (*parkedGroup, error) {
	name, err := resolveParkingName(ctx, table, nameOrID)
	if err != nil {
		return nil, err
	}

	// A query that fails partway still returns some rows, so its error matters only if the group
	// isn't among them.
	rows, err := table.Groups(ctx, maxParked)
	index := slices.IndexFunc(rows, func(row parking.Group) bool { return row.Name == name && row.ID == groupID })
	if index < 0 {
		return nil, err
	}

	group := newParkedGroup(rows[index])
	group.Errors, err = table.Errors(ctx, group.Token, perPage)
	for i, common := range group.Errors.Commonest {
		group.Errors.Commonest[i].Error = cmp.Or(fault.ForOperators(common.Error), "No error yet")
	}
	return &group, err
}
