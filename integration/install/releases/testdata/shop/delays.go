package main

import (
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/outbox"
)

var delayedOutbox = outboxConfig{
	name:    "later",
	options: []outbox.Option{outbox.WithName("later"), outbox.WithDelays()},
	prepare: func(msg *message.Message) { delay.Message(msg, delay.For(2*time.Second)) },
}

func init() {
	outboxes = append(outboxes, delayedOutbox)
}
