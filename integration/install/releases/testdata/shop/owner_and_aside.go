package main

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"regexp"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
)

func init() {
	steps = append(steps, printOwner, setAside)
}

// printOwner starts an outbox as two new services. The first one ever becomes its owner, and the
// error that refuses the others names it.
func printOwner() {
	start := func() error {
		publisher, err := outbox.OpenPublisher(ctx, pool, broker(func(string, *message.Message) {}),
			outbox.WithName("owned"), outbox.WithOwner("service-"+rand.Text()))
		if err != nil {
			return err
		}

		publisher.Start(ctx, nil)
		return publisher.Shutdown()
	}

	err := errors.Join(start(), start())
	owner := regexp.MustCompile(`service-\w+`).FindString(fmt.Sprint(err))
	if owner == "" {
		log.Fatal("the second service isn't refused: ", err)
	}
	fmt.Println("owner", owner)
}

// setAside resends and forwards the messages that the last run has set aside, and sets new ones aside.
func setAside() {
	const table = "idempotency_refused_outbox"
	config := outboxConfig{name: "refused", options: []outbox.Option{outbox.WithName("refused")}}
	check(outbox.Migrate(ctx, pool, config.options...))

	var count int
	check(pool.QueryRow("select count(*) from " + table + "_aside").Scan(&count))
	if count > 0 {
		check(operator.Run(ctx, store, []string{"resend", "--yes", table + "_aside", "--topic", "labels"}, nil, io.Discard))
		emptyOutbox(config)
	}

	fillOutbox(newMiddleware(), config)
	check(operator.Run(ctx, store, []string{"set-aside", "--yes", table, "--topic", "labels"}, nil, io.Discard))
}
