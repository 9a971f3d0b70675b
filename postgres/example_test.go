package postgres_test //nolint:testableexamples // it needs a server

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/postgres"
)

// labels is a repository that works both inside and outside protected handlers.
type labels struct{ db *postgres.DB }

func (l labels) Create(ctx context.Context, orderID string) error {
	_, err := l.db.Exec(ctx, "insert into label (order_id) values ($1)", orderID)
	return err
}

func ExampleStore_DB() {
	var store *postgres.Store // from postgres.Open
	repository := labels{store.DB()}

	createLabel := func(msg *message.Message) error { // for router.AddConsumerHandler
		return repository.Create(msg.Context(), string(msg.Payload)) // joins the message's transaction
	}
	_ = createLabel
}
