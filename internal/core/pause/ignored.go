package pause

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/limits"
)

// Ignored logs the pauses that a middleware without WithPause does not obey. Only this log can name the instance that goes on.
type Ignored struct {
	Store  Store
	Logger watermill.LoggerAdapter

	// handlers maps subscriber IDs to *lastLook.
	handlers sync.Map
}

type lastLook struct {
	at        atomic.Pointer[time.Time]
	wasPaused atomic.Bool
}

// Listen looks for a pause in the background, if the last look is old. So an idle handler costs no query.
func (i *Ignored) Listen(_ context.Context, result event.Result) {
	if result.Outcome != event.Processed {
		return
	}
	value, ok := i.handlers.Load(result.SubscriberID)
	if !ok {
		value, _ = i.handlers.LoadOrStore(result.SubscriberID, &lastLook{})
	}
	last := value.(*lastLook) //nolint:forcetypeassert // Nothing else is stored.
	at := last.at.Load()
	if at != nil && time.Since(*at) < limits.PauseGrace {
		return
	}
	// The first event only starts the clock, so that short processes and tests send no query.
	if now := time.Now(); last.at.CompareAndSwap(at, &now) && at != nil {
		go i.look(result.SubscriberID, last) //nolint:contextcheck // The query outlasts the message.
	}
}

func (i *Ignored) look(subscriberID string, last *lastLook) {
	// The handler's events report the trouble of the database.
	is, err := isPaused(context.Background(), i.Store, subscriberID)
	if err == nil && !last.wasPaused.Swap(is) && is {
		i.Logger.Error("idempotency: the handler is paused, but this instance goes on; stop it, or add the option WithPause", nil,
			watermill.LogFields{"subscriber": subscriberID})
	}
}
