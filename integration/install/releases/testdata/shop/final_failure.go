package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"regexp"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/operator"
)

func init() {
	// Only the audit log keeps the error of a final failure.
	steps = append(steps, func() {
		must(newMiddleware().Middleware(func(msg *message.Message) ([]*message.Message, error) {
			check(idempotency.OnFinalFailure(msg.Context(), func(context.Context, error) error { return nil }))
			return nil, idempotency.Permanent(errors.New("reason-" + rand.Text()))
		})(newMessage("declined", "")))

		var report strings.Builder
		check(operator.Run(ctx, store, []string{"event", "declined"}, nil, &report))
		reason := regexp.MustCompile(`reason-\w+`).FindString(report.String())
		if reason == "" {
			log.Fatal("the final failure isn't shown: ", &report)
		}
		fmt.Println("final failure", reason)
	})
}
