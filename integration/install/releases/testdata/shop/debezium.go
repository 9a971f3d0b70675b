package main

import (
	"crypto/rand"

	"github.com/watermill-idempotency/idempotency"
)

const change = `{"before": null, "after": {"id": 3, "guest": "Bo"}, "op": "c", "ts_ms": 1798289914994, "source": {
	"connector": "postgresql", "name": "cinema", "ts_ms": 1798289914516, "snapshot": "false", "db": "postgres",
	"schema": "public", "table": "seat", "txId": 732, "lsn": 22236016}}`

func init() {
	steps = append(steps, func() {
		remember("debezium", newMiddleware(idempotency.WithDebezium()), newMessage(rand.Text(), change))

		// A structured CloudEvent's fingerprint also has the digest of its binary mode.
		binary := newMessage(rand.Text(), `{"amount": 5}`)
		binary.Metadata = map[string]string{"ce_specversion": "1.0", "ce_id": "2", "ce_source": "/shop", "ce_type": "paid"}
		remember("modes", newMiddleware(idempotency.WithKey(idempotency.CloudEventKey)), cloudEvent("2", 5), binary)
	})
}
