// This consumer gets its function open from one of the other files. It processes a few events.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermill-idempotency/idempotency"
)

// afterEvent runs after each ack.
var afterEvent = func() {}

// shop has an exported method that nothing calls.
type shop struct{ name string }

// Unused must not be in the program.
func (s *shop) Unused() { fmt.Println(s.name) }

func main() {
	// The linker only considers keeping the methods of a type that has become an interface.
	log.Println(&shop{})
	ctx := context.Background()
	router := must(message.NewRouter(message.RouterConfig{}, nil))
	store, handler := open(ctx, os.Args[1], router)
	must(idempotency.New(store, idempotency.WithSubscriberPrefix(""))).Install(router)
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router.AddConsumerHandler("create-label", "orders", broker, handler)
	go func() { check(router.Run(ctx)) }()
	<-router.Running()

	for i := range 10 {
		check(broker.Publish("orders", message.NewMessage(fmt.Sprint("order-placed/", i), nil)))
		afterEvent()
	}
}

const insertLabel = "insert into label values ('box')"

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
