package install

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/compat"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// History is a store that can say where the claims of a subscriber ID may be if it has none.
type History interface {
	// FindPredecessors returns other subscriber IDs with claims of the topic, and other schemas with claims of the same ID.
	FindPredecessors(ctx context.Context, subscriberID, topic string) (ids, schemas []string, err error)
}

// checkHistory runs before the handler gets a message, because the first claim would hide that there were none. The handlers that
// start together share one limit of time.
func (s *subscription) checkHistory(ctx context.Context, handler, topic string) {
	in := s.installation
	if time.Since(in.searchedAt) > limits.PredecessorGap {
		in.searched = 0
	}
	left := limits.PredecessorSearch - in.searched
	if in.m.History == nil || left <= 0 {
		return
	}
	if id := in.idOf(handler); id != "" && in.covers(handler) {
		in.searchedAt = time.Now()
		neighbours, done := compat.HandlerNames(s.router), make(chan struct{})
		// Some drivers ignore the context while their server is silent.
		go func() {
			defer close(done)
			ctx, cancel := context.WithTimeout(ctx, left)
			defer cancel()
			in.logPredecessors(ctx, id, topic, neighbours)
		}()
		wait.ClosesWithin(done, left)
		in.searched += time.Since(in.searchedAt)
	}
}

// logPredecessors names the claims that a deployment may have left behind. A new handler or tenant looks the same, so the lines do not
// count as mistakes in the wiring.
func (in *installation) logPredecessors(ctx context.Context, id, topic string, neighbours []string) {
	m, fields := in.m, watermill.LogFields{"subscriber": id, "topic": topic}
	ids, schemas, err := m.History.FindPredecessors(ctx, id, topic)
	if err != nil {
		// The handler works without the answer, and its events report trouble of the database.
		m.Logger.Debug("idempotency: cannot look for earlier claims of a handler", fields.Add(watermill.LogFields{"err": err.Error()}))
	}
	// An ID was not left behind if a handler of another router or of this one still has it.
	ids = slices.DeleteFunc(ids, m.IsRunning)
	for _, handler := range neighbours {
		ids = slices.DeleteFunc(ids, func(other string) bool { return other == in.idOf(handler) })
	}
	if len(ids) > 0 {
		m.Logger.Error("idempotency: the subscriber ID is new, so old events count as new; if this handler had another ID, keep that with WithSubscriberIDs",
			fmt.Errorf("other subscriber IDs with claims of the topic: %q", ids), fields)
	}
	if len(schemas) > 0 {
		m.Logger.Error("idempotency: the subscriber ID has claims only in another schema, so old events count as new; unless this is a new tenant, name that schema with WithSchema",
			fmt.Errorf("schemas with claims of the subscriber ID: %s", schemas), fields)
	}
}

// idOf returns the subscriber ID that a handler has or would get, or "" if the options give it none.
func (in *installation) idOf(handler string) string {
	if entry := in.roster.find(handler); entry != nil {
		return entry.id
	}
	// A handler that was added after router.Run is registered with its first message, which also reports this error.
	id, _ := in.m.SubscriberIDOf(handler)
	return id
}
