package main

import (
	"context"
	"database/sql"

	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/go-sql-driver/mysql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func open(ctx context.Context, address string, _ *message.Router) (idempotency.Store, message.NoPublishHandlerFunc) {
	store := must(sqlstore.Open(ctx, must(sql.Open("mysql", address)), sqlstore.MySQL(), sqlstore.WithIsolation(sql.LevelReadCommitted)))
	return store, func(msg *message.Message) error {
		_, err := store.DB().ExecContext(msg.Context(), insertLabel)
		return err
	}
}
