//go:build !docs

package docs

import (
	"fmt"
	"strings"
	"testing"
)

// growNew starts from a copy of the production example, as the manual tells a new service to. The
// example already has the code of the pages on the outbox and shutdown, so the features come next.
func growNew(t *testing.T) {
	t.Parallel()
	r := newReaderFrom(t, productionExample)

	r.follow(r.check, []page{
		{"example", r.copyExample},
		{"migrations", r.useMigrations},
		{"payments", r.addPayments},
		{"emails", r.addEmails},
		{"batches", r.addBatches},
		{"rename", r.rename},
	})
}

// copyExample leaves the example's setup alone. It adds the table, variables and lines that the
// later steps share with testdata/shipping, and a consumer that records the outbox's messages.
func (r *reader) copyExample() {
	r.exec(readFile(r.t, "testdata/shipping/schema.sql"))
	r.exec("alter table label add address text, add event_id text")
	r.code = strings.ReplaceAll(r.code, "shipping_label", "label")

	shipping := readFile(r.t, "testdata/shipping/main.go")
	r.code += shipping[strings.Index(shipping, "var attempted"):strings.Index(shipping, "type deadLetterRecorder")]
	r.code += shipping[strings.Index(shipping, "func check"):]
	r.replace(`"net/http"`, `"net/http"`+"\n"+`"net/http/httptest"`)

	r.insert("router := ", "db := store.DB()\n_ = db")
	r.insert("server := ", r.block("idem.Health()"))
	r.code += r.block("func announce(")
	r.replace(`return publisher.Publish("labels"`, `if err := announce(publisher, msg); err != nil { return err }
		{
			order, labelID := msg.Metadata.Get("order_id"), ""
			if err := db.QueryRow(ctx, "select id::text from label where order_id = $1", order).Scan(&labelID); err != nil { return err }
			return misbehave(msg)
		}`)
	r.replace("return router.Run(", "check(router.Run(untilSignal))\nreturn nil")
	r.insert(beforeRun, `router.AddConsumerHandler("next-service", "labels", sub, func(msg *message.Message) error {
			_, err := outside.Exec(context.Background(), "insert into message values ($1, $2) on conflict do nothing", msg.UUID, msg.Metadata.Get("order_id"))
			return err
		})`)

	r.payload = func(order string) string { return fmt.Sprintf(`{"Address": %q}`, order) }
	r.promised = map[string]int{"label": once, "message": once}
	r.isProtected, r.isInProduction, r.hasPubSub = true, true, true
}
