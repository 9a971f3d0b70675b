package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"math"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

func init() {
	steps = append(steps, func() {
		// Only PostgreSQL rejects invalid UTF-8.
		prefix := `"`
		if driver == "pgx" {
			prefix = "quoted: "
		}
		name, err := respond("name", "M\xfcller "+rand.Text(), prefix)
		check(err)
		fmt.Printf("quoted %q\n", name)

		// JSON has no NaN.
		if _, err := respond("rate", math.NaN(), "incomplete: "); err == nil {
			log.Fatal("the incomplete response isn't refused")
		}
	})
}

// respond makes a call, unless an earlier run has made it, and prints its record. The saved
// response must begin with prefix.
func respond[Res any](name string, response Res, prefix string) (got Res, err error) {
	call := idempotency.Call[int, Res]{
		Name: name,
		Do:   func(context.Context, string, int) (Res, error) { return response, nil },
	}
	_, err = newMiddleware().Middleware(func(msg *message.Message) ([]*message.Message, error) {
		got, err = call.Once(msg.Context(), "customer", 42)
		return nil, err
	})(newMessage(rand.Text(), ""))

	record := must(store.LookupCall(ctx, idempotency.CallID{Name: name, Key: "customer"}))
	if !bytes.HasPrefix(record.Answer, []byte(prefix)) {
		log.Fatalf("want a response that begins with %q, got %q", prefix, record.Answer)
	}
	fmt.Printf("response %s %s %d %q\n", name, record.BegunAt.UTC(), record.Attempts, record.Answer)
	return got, err
}
