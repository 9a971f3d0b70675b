package main

import (
	"context"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func open(ctx context.Context, address string, _ *message.Router) (idempotency.Store, message.NoPublishHandlerFunc) {
	store := must(postgres.Open(ctx, must(pgxpool.New(ctx, address))))
	return store, func(msg *message.Message) error {
		_, err := store.DB().Exec(msg.Context(), insertLabel)
		return err
	}
}
