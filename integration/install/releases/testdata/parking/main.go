// Parking is a consumer that parks. It handles the event IDs on its input, such as "a/1" for the key "a", and prints each after its ack.
// Its handler fails while the table "bug" has a row, and one time in four otherwise. With a command, it runs that instead.
//
// Usage: parking DRIVER ADDRESS [COMMAND...]
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var options = []parking.Option{
	parking.WithBackoff(50*time.Millisecond, 200*time.Millisecond), parking.WithRetries(1e6), parking.WithLogger(watermill.NopLogger{}),
	parking.WithKey(func(msg *message.Message) string { return msg.UUID[:1] }),
}

var middlewareOptions = []idempotency.Option{
	idempotency.WithRetries(0), idempotency.WithSubscriberPrefix("shop."), idempotency.WithLogger(watermill.NopLogger{}),
}

func main() {
	ctx, quiet := context.Background(), watermill.NopLogger{}
	db := must(sql.Open(os.Args[1], os.Args[2]))
	dialect := map[string]sqlstore.Dialect{"pgx": sqlstore.PostgreSQL(), "mysql": sqlstore.MySQL()}[os.Args[1]]
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, quiet)
	store, subscriber := setUp(ctx, db, dialect, broker)
	if command := os.Args[3:]; len(command) > 0 {
		must(0, operator.Run(ctx, store, command, strings.NewReader("corrected"), os.Stderr))
		return
	}

	if os.Getenv("LACKS_EVENT_IDS") != "" {
		middlewareOptions = append(middlewareOptions, idempotency.WithKey(idempotency.MetadataKey("missing")))
	}
	router := must(message.NewRouter(message.RouterConfig{}, quiet))
	must(idempotency.New(store, middlewareOptions...)).Install(router)
	router.AddConsumerHandler("note", "orders", subscriber, func(msg *message.Message) error {
		var bugs int
		effect := msg.UUID + string(msg.Payload) + msg.Metadata["note"]
		_, err := store.DB().ExecContext(msg.Context(), fmt.Sprintf("insert into effect (event_id) values ('%s')", effect))
		switch err := errors.Join(err, store.DB().QueryRowContext(msg.Context(), "select count(*) from bug").Scan(&bugs)); {
		case err != nil, bugs == 0 && rand.IntN(4) > 0:
			return err
		case strings.HasPrefix(msg.UUID, "a"):
			return idempotency.Unavailable(errors.New("the printer is off"))
		}
		return errors.New("out of paper")
	})
	go func() { log.Fatal(router.Run(ctx)) }()
	<-router.Running()
	fmt.Println("running")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		must(0, broker.Publish("orders", message.NewMessage(input.Text(), nil)))
		fmt.Println(input.Text())
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
