package parkedevents

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// Probe implements [parked.Table]. A probe retries a few events from one error group, to find out
// whether the cause of their failure has gone away.
func (t *Table) Probe(
	ctx context.Context, name, afterGroup string, limit int, lease time.Duration,
) ([]parked.Leased, error) {
	req := leaseRequest{name: name, limit: limit, duration: lease, query: t.probe}
	return t.leaseFromNextGroup(ctx, req, afterGroup)
}

// ProbeRetrying implements [parked.Table].
func (t *Table) ProbeRetrying(
	ctx context.Context, name, afterGroup string, limit int, minAge, lease time.Duration,
) ([]parked.Leased, error) {
	req := leaseRequest{name: name, limit: limit, duration: lease, query: t.probeRetrying}
	return t.leaseFromNextGroup(ctx, req, afterGroup, minAge.Microseconds())
}

// leaseFromNextGroup leases events from the error group that follows afterGroup, wrapping around to
// the first group if there's none. The request's query must come from [selectFromNextGroup].
func (t *Table) leaseFromNextGroup(
	ctx context.Context, req leaseRequest, afterGroup string, conditionArgs ...any,
) ([]parked.Leased, error) {
	leaseAfter := func(group string) ([]parked.Leased, error) {
		req.filterArgs = append([]any{group}, conditionArgs...)
		return t.findAndLease(ctx, req)
	}

	events, err := leaseAfter(afterGroup)
	if err != nil {
		return nil, err
	}

	const beforeFirstGroup = ""
	if len(events) == 0 && afterGroup != beforeFirstGroup {
		return leaseAfter(beforeFirstGroup)
	}
	return events, nil
}
