package report

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/parking"
)

// Parking keeps retrying an event whose call is uncertain, so that the event continues by itself
// once someone has settled the call. Its state therefore looks like that of any other failure, and
// only its error and the call's record together show that it's waiting for a person.

// awaitingCallLabel takes the place of the labels for parking.Retrying and parking.Unavailable.
const awaitingCallLabel = "waiting for you to settle a call"

// openCalls has the calls without a response, by their ID in the form "name/key".
type openCalls map[string]idempotency.CallRecord

// readOpenCalls ignores errors, because parked events have to be listed even for a database user who
// can't read the calls. The overview reports that separately.
func readOpenCalls(ctx context.Context, table backend.ParkingTable) openCalls {
	records, _ := table.OpenCalls(ctx, "", 0, MaxItems)

	calls := make(openCalls)
	for _, record := range records {
		calls[record.String()] = record
	}
	return calls
}

// awaitedBy returns the uncertain call that an event is waiting for, or nil.
func (calls openCalls) awaitedBy(event parking.Event) *Call {
	if !hasFailedAsUncertain(event) {
		return nil
	}

	// A newer record means that the call was marked as not executed, and is being made again.
	record, isOpen := calls[fault.ParseCallID(event.Error)]
	if !isOpen || record.BegunAt.After(event.FailedAt) {
		return nil
	}
	return new(NewCall(record))
}

func hasFailedAsUncertain(event parking.Event) bool {
	return event.State != parking.Behind && fault.IsUncertain(event.Error)
}

// loadAwaitedCalls finds the events of each group that are waiting for an uncertain call. It only
// queries the database if a group's error suggests that there are any.
func loadAwaitedCalls(ctx context.Context, table backend.ParkingTable, groups []ParkedGroup) error {
	if !slices.ContainsFunc(groups, func(g ParkedGroup) bool { return g.mayAwaitCall }) {
		return nil
	}

	type groupKey struct{ name, id string }
	byKey := make(map[groupKey]*ParkedGroup)
	for i, group := range groups {
		byKey[groupKey{name: group.Name, id: group.storedID}] = &groups[i]
	}

	calls := readOpenCalls(ctx, table)
	query := parking.Query{Search: fault.ForOperators(fault.ErrUncertain.Error()), Limit: MaxParked}
	for range MaxItems / MaxParked {
		events, err := table.List(ctx, query)
		for _, event := range events {
			group, call := byKey[groupKey{name: event.Name, id: event.Group}], calls.awaitedBy(event)
			if group != nil && call != nil {
				group.addAwaitedCall(event.State, *call)
			}
		}

		if err != nil || len(events) < MaxParked {
			return err
		}
		query.After = events[len(events)-1].ID
	}
	return nil
}

// addAwaitedCall counts an event in the given state. It keeps within the group's counts, which come
// from an earlier query.
func (g *ParkedGroup) addAwaitedCall(state parking.State, call Call) {
	g.awaitedCalls = append(g.awaitedCalls, call)

	switch {
	case state == parking.Unavailable && g.countAwaitingService() > 0:
		g.AwaitingCall++
		g.unavailableAwaitingCall++
	case state == parking.Retrying && g.countAwaitingRetry() > 0:
		g.AwaitingCall++
	}
}

func (g ParkedGroup) countAwaitingService() int64 {
	return g.Unavailable - g.unavailableAwaitingCall
}

func (g ParkedGroup) countAwaitingRetry() int64 {
	return g.Events - g.Stuck - g.AwaitingCall - g.countAwaitingService()
}

// addAwaitedCalls lists the calls that parked events are waiting for, however recent they are.
func (p *problemSet) addAwaitedCalls(groups []ParkedGroup) {
	isListed := make(map[idempotency.CallID]bool)
	for _, call := range p.uncertainCalls {
		isListed[call.CallID] = true
	}

	var added []Call
	for _, group := range groups {
		for _, call := range group.awaitedCalls {
			if !isListed[call.CallID] {
				isListed[call.CallID] = true
				added = append(added, call)
			}
		}
	}

	slices.SortStableFunc(added, func(a, b Call) int { return a.BegunAt.Compare(b.BegunAt) })
	p.uncertainCalls = append(p.uncertainCalls, withWaitingEvents(added, p.failed)...)
}
