package main

import (
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func init() {
	outboxes = append(outboxes, outboxConfig{name: "commands", options: []outbox.Option{outbox.WithName("commands")}})

	// The fingerprint of JSON doesn't depend on its spelling.
	steps = append(steps, func() {
		remember("canonical", newMiddleware(), newMessage("canonical", paid), newMessage("canonical", `{"amount":5.0,"order":1}`))
	})

	// Sharded tables need a database of their own. They're meant for Vitess, but work on MySQL too.
	modes["sharded"] = func() {
		idem := open(sqlstore.WithShardKey(func(*message.Message) string { return "42" }))
		remember("sharded", idem, newMessage("order", "paid"))
		refuse(idem, newMessage("order", "refunded"))
	}
}
