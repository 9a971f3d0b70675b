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

// leftOutMessages remembers the messages that were delivered to handlers that an installation
// doesn't cover.
//
// Such a handler's own middleware may replace the message's context, and with it the handler's
// name. If we didn't recognize the message itself, we'd have to hold it in case it belonged to a
// protected handler.
type leftOutMessages struct {
	// messages is a set of weak pointers to the messages.
	messages sync.Map

	// isNothingCovered is true while every handler on the router is left out. We wait for the first
	// message before logging that, because more handlers may be added after startup.
	isNothingCovered atomic.Bool

	logOnce sync.Once
}

// add marks msg's context as left out, and remembers msg until it's garbage collected.
func (l *leftOutMessages) add(msg *message.Message, logger watermill.LoggerAdapter) {
	if l.isNothingCovered.Load() {
		l.logOnce.Do(func() {
			logger.Info("idempotency: no handler is protected so far; "+
				"if one should be, correct the function of WithHandlers", nil)
		})
	}

	msg.SetContext(handlerctx.WithScope(msg.Context(), handlerctx.LeftOut))

	key := weak.Make(msg)
	l.messages.Store(key, true)
	runtime.AddCleanup(msg, l.remove, key)
}

func (l *leftOutMessages) remove(key weak.Pointer[message.Message]) {
	l.messages.Delete(key)
}

func (l *leftOutMessages) has(msg *message.Message) bool {
	_, ok := l.messages.Load(weak.Make(msg))
	return ok
}
