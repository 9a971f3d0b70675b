package parking

import (
	"context"
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// checkMove keeps a handler that moves to [Subscriber] from leaving its parked events or its claims behind under another name.
func (l *Lot) checkMove(ctx context.Context, host *parked.Host, id, topic string) error {
	names, err := l.table.Names(ctx)
	if err != nil {
		return err
	}
	// A later start is not refused for what old instances have parked during the rollout. The poller logs those events.
	isFirstStart := !slices.ContainsFunc(names, func(n parked.Name) bool { return n.Name == id })
	for _, n := range names {
		if n.SubscriberID != "" && n.SubscriberID != n.Name && (n.Name == id || n.SubscriberID == id && isFirstStart) {
			return fmt.Errorf("subscriber ID %q has parked events under the name %q; keep Lot.Subscriber until they are processed or discarded, "+
				"and then pass %[1]q to parking.Subscriber", n.SubscriberID, n.Name)
		}
	}

	if _, hasClaims, err := l.table.LastTopic(ctx, id); err != nil || hasClaims {
		return err
	}
	switch _, hasClaims, err := l.table.LastTopic(ctx, host.DefaultID); {
	case err != nil:
		return err
	// If the IDs are equal, another instance has just committed the handler's first claim.
	case hasClaims && host.DefaultID != id:
		return fmt.Errorf("the handler's claims have subscriber ID %q, so their events would be processed again; pass that ID to "+
			"parking.Subscriber, or rename the handler if the claims are another handler's", host.DefaultID)
	}
	// Other IDs of the topic are only logged, because they may belong to other services.
	if err := l.findPredecessors(ctx, host, topic); err != nil {
		l.logger.Error("parking: the subscriber ID is new, so old events count as new; if this handler had another ID, pass that to parking.Subscriber",
			err, watermill.LogFields{"subscriber": id, "topic": topic})
	}
	return nil
}

// findPredecessors returns an error that names the IDs which the handler may have had, if there are any.
func (l *Lot) findPredecessors(ctx context.Context, host *parked.Host, topic string) error {
	operator, ok := stores.Find[idempotency.Operator](host.Store)
	if !ok {
		return nil
	}
	subscribers, err := operator.Stats(ctx)
	if err != nil {
		return err
	}
	var others []string
	for _, s := range subscribers {
		last, _, err := l.table.LastTopic(ctx, s.SubscriberID)
		if err != nil {
			return err
		}
		if last == topic && !host.IsRunning(s.SubscriberID) {
			others = append(others, s.SubscriberID)
		}
	}
	if len(others) > 0 {
		return fmt.Errorf("other subscriber IDs with claims of the topic: %q", others)
	}
	return nil
}
