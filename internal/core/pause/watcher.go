package pause

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
)

// Watcher looks for the pauses of one middleware's handlers. It logs those that a handler does not obey, because only this log can
// name the instance that goes on.
type Watcher struct {
	Store  Store
	Logger watermill.LoggerAdapter

	// handlers maps subscriber IDs to *handler.
	handlers sync.Map
}

type handler struct {
	obeys atomic.Bool
	// These describe the last look of a handler that does not obey.
	lookedAt  atomic.Pointer[time.Time]
	wasPaused atomic.Bool
}

// Obey follows the pause of a handler until ctx ends, and returns a context for [Subscribe]. It waits a moment for the first answer,
// so that a handler that is not paused subscribes before its router reports that it runs.
func (w *Watcher) Obey(ctx context.Context, subscriberID string) context.Context {
	w.handler(subscriberID).obeys.Store(true)
	s := &Switch{subscriberID: subscriberID, store: w.Store, logger: w.Logger.With(watermill.LogFields{"subscriber": subscriberID})}
	first := s.begin(ctx, unknown)
	go s.watch(ctx)
	wait.ClosesWithin(first.ctx.Done(), limits.PauseInterval)
	return context.WithValue(ctx, switchKey{}, s)
}

// Listen looks for an ignored pause in the background, if the last look is old. So an idle handler costs no query.
func (w *Watcher) Listen(_ context.Context, result event.Result) {
	if result.Outcome != event.Processed {
		return
	}
	h := w.handler(result.SubscriberID)
	last := h.lookedAt.Load()
	if h.obeys.Load() || last != nil && time.Since(*last) < limits.PauseGrace {
		return
	}
	// The first event only starts the clock, so that short processes and tests send no query.
	if now := time.Now(); h.lookedAt.CompareAndSwap(last, &now) && last != nil {
		go w.look(result.SubscriberID, h) //nolint:contextcheck,gosec // The query outlasts the message.
	}
}

func (w *Watcher) handler(subscriberID string) *handler {
	h, ok := w.handlers.Load(subscriberID)
	if !ok {
		h, _ = w.handlers.LoadOrStore(subscriberID, &handler{})
	}
	return h.(*handler) //nolint:forcetypeassert // Nothing else is stored.
}

func (w *Watcher) look(subscriberID string, h *handler) {
	// The handler's events report the trouble of the database.
	is, err := isPaused(context.Background(), w.Store, subscriberID)
	if err == nil && !h.wasPaused.Swap(is) && is {
		w.Logger.Error("idempotency: the handler is paused, but this instance goes on; stop it, or use WithPause and Install", nil,
			watermill.LogFields{"subscriber": subscriberID})
	}
}
