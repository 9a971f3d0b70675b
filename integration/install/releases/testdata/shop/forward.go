package main

import (
	"flag"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/message"
)

var forwards = flag.Bool("forward", false, "with -serve, print the UUIDs of the outbox's messages")

type printer struct{}

func (printer) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		fmt.Println(msg.UUID)
	}
	return nil
}

func (printer) Close() error { return nil }
