package main

import "github.com/ThreeDotsLabs/watermill/message"

func init() {
	steps = append(steps, func() {
		idem := newMiddleware()
		typed := func(header, value string) *message.Message {
			msg := newMessage("typed/"+header, paid)
			msg.Metadata.Set(header, value)
			return msg
		}

		// A claim records a header by its position in a list, whose first and last are among these.
		for _, header := range []string{"event_type", "__TypeId__", "message_type", "event"} {
			remember(header, idem, typed(header, "OrderPaid"))
			refuse(idem, typed(header, "OrderRefunded"))
		}

		remember("assembly", idem, typed("NServiceBus.EnclosedMessageTypes", "Shop.OrderPaid, Shop, Version=1.0.0.0"))
	})
}
