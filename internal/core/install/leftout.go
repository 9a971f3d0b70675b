package install

import (
	"runtime"
	"sync"
	"sync/atomic"
	"weak"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// leftOut has the messages of handlers that are not covered. Their own middleware may replace the context, which has the handler's name.
type leftOut struct {
	messages sync.Map
	// isEveryHandler is true while the router has no covered handler. That is logged at the first message, because handlers may come late.
	isEveryHandler atomic.Bool
	log            sync.Once
}

// add marks the message, and remembers it until it is garbage collected.
func (l *leftOut) add(msg *message.Message, logger watermill.LoggerAdapter) {
	if l.isEveryHandler.Load() {
		l.log.Do(func() {
			logger.Info("idempotency: no handler is protected so far; if one should be, correct the function of WithHandlers", nil)
		})
	}
	msg.SetContext(handlerctx.WithScope(msg.Context(), handlerctx.LeftOut))
	key := weak.Make(msg)
	l.messages.Store(key, true)
	runtime.AddCleanup(msg, func(key weak.Pointer[message.Message]) { l.messages.Delete(key) }, key)
}

func (l *leftOut) has(msg *message.Message) bool {
	_, ok := l.messages.Load(weak.Make(msg))
	return ok
}
