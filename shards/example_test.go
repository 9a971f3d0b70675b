package shards_test

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/shards"
)

// Each of two tenants has its own database, and acme's event is delivered twice. A real service would open the shards
// with postgres.Open or sqlstore.Open, and add the middleware to a router with idem.Install.
func Example() {
	acme, globex := idempotencytest.NewMemStore(), idempotencytest.NewMemStore()
	store, err := shards.New(map[string]shards.Shard{"acme": acme, "globex": globex}, func(eventID string) string {
		tenant, _, _ := strings.Cut(eventID, "/")
		return tenant
	})
	if err != nil {
		log.Fatal(err)
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberID("shipping.create-label"),
		idempotency.WithKey(func(msg *message.Message) (string, error) {
			tenant, id := msg.Metadata.Get("tenant"), cmp.Or(msg.Metadata.Get(idempotency.EventIDMetadata), msg.UUID)
			if tenant == "" || id == "" {
				return "", idempotency.ErrMissingKey
			}
			return tenant + "/" + id, nil
		}))
	if err != nil {
		log.Fatal(err)
	}

	// The transaction is already open on the right tenant's database.
	createLabel := idem.Middleware(idempotency.Handler(
		func(_ context.Context, tx *idempotencytest.MemTx, msg *message.Message) ([]*message.Message, error) {
			return nil, tx.Write("label for " + string(msg.Payload))
		}))
	for _, event := range []struct{ tenant, order string }{{"acme", "O-1"}, {"globex", "O-2"}, {"acme", "O-1"}} {
		msg := message.NewMessage("order-placed-"+event.order, []byte(event.order))
		msg.Metadata.Set("tenant", event.tenant)
		if _, err := createLabel(msg); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println("acme:", acme.Effects())
	fmt.Println("globex:", globex.Effects())
	// Output:
	// acme: [label for O-1]
	// globex: [label for O-2]
}
