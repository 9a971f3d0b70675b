package parking

import (
	"context"
	"fmt"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// checkMove keeps a handler that moves to [Wrap] or [Subscriber] from leaving its parked events or its claims behind under another name.
func (l *Lot) checkMove(ctx context.Context, host *parked.Host, id string) error {
	names, err := l.table.Names(ctx)
	if err != nil {
		return err
	}
	// A later start is not refused for what old instances have parked during the rollout. The poller logs those events.
	isFirstStart := !slices.ContainsFunc(names, func(n parked.Name) bool { return n.Name == id })
	for _, n := range names {
		if n.SubscriberID != "" && n.SubscriberID != n.Name && (n.Name == id || n.SubscriberID == id && isFirstStart) {
			return fmt.Errorf("subscriber ID %q has parked events under the name %q; keep Lot.Subscriber until they are processed or discarded, "+
				"and then use parking.Wrap with subscriber ID %[1]q", n.SubscriberID, n.Name)
		}
	}

	// The middleware logs other IDs that the handler may have had.
	if host.DefaultID == id {
		return nil
	}
	if hasClaims, err := l.table.HasClaims(ctx, id); err != nil || hasClaims {
		return err
	}
	if hasClaims, err := l.table.HasClaims(ctx, host.DefaultID); err != nil || !hasClaims {
		return err
	}
	return fmt.Errorf("the handler's claims have subscriber ID %q, so their events would be processed again; use parking.Wrap, "+
		"which keeps that ID, or rename the handler if the claims are another handler's", host.DefaultID)
}
