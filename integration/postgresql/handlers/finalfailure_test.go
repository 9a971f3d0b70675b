package handlers

import (
	"context"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

// failsForGood is a service whose OnFinalFailure callback writes a label for each event.
func failsForGood(usesPool bool) handlertest.Start {
	return func(s *idempotencytest.Service) *message.Router {
		pool, store := open(s)
		exec := store.DB().Exec
		if usesPool {
			exec = pool.Exec
		}

		return s.Handle(store, func(msg *message.Message) error {
			err := idempotency.OnFinalFailure(msg.Context(), func(ctx context.Context, _ error) error {
				_, err := exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			})
			return errors.Join(err, idempotency.Permanent(errors.New("no such address")))
		})
	}
}

func TestFinalFailuresPassWithANotice(t *testing.T) {
	t.Parallel()

	log := handlertest.Log(t, server(t), failsForGood(false), handlertest.OrderPlaced("O-1"), handlertest.OrderPlaced("O-2"))

	handlertest.RequireParts(t, log, `successful processing of event "O-2-placed"`, "its OnFinalFailure callback ran instead: no such address")
}

func TestFinalFailureCallbackIsCheckedLikeAHandler(t *testing.T) {
	t.Parallel()

	finding := handlertest.Find(t, server(t), failsForGood(true), handlertest.OrderPlaced("O-1"))

	handlertest.RequireParts(t, finding, remains, handlertest.Outside)
}
