package delays

import (
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

// Warning logs the first delay that a publisher is about to ignore. The zero value is ready to use,
// and it's safe for concurrent use.
type Warning struct {
	isLogged atomic.Bool
}

// Check looks for a delay in messages that are about to go to a publisher with the given support.
// A nil logger stands for the default one.
func (w *Warning) Check(logger watermill.LoggerAdapter, support Support, topic string, messages ...*message.Message) {
	if support != Ignored || w.isLogged.Load() {
		return
	}

	for _, msg := range messages {
		d := Of(msg)
		if d.IsOver() {
			continue
		}

		if w.isLogged.CompareAndSwap(false, true) {
			const text = "idempotency: a delayed message is being sent immediately, because the broker ignores delays; " +
				"publish it through an outbox with outbox.WithDelays"

			// Watermill's loggers have no warning level, so a warning would pass for information.
			logs.To(logger).Error(text, "topic", topic, "message_uuid", msg.UUID, "delayed_until", d.Until)
		}
		return
	}
}
