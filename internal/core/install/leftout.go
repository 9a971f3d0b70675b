package install

import (
	"runtime"
	"sync"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

// leftOut has the messages of handlers that are not covered. Their own middleware may replace the context, which has the handler's name.
type leftOut struct{ messages sync.Map }

// add keeps the message until it is garbage collected.
func (l *leftOut) add(msg *message.Message) {
	msg.SetContext(handlerctx.WithScope(msg.Context(), handlerctx.LeftOut))
	key := weak.Make(msg)
	l.messages.Store(key, true)
	runtime.AddCleanup(msg, func(key weak.Pointer[message.Message]) { l.messages.Delete(key) }, key)
}

func (l *leftOut) has(msg *message.Message) bool {
	_, ok := l.messages.Load(weak.Make(msg))
	return ok
}
