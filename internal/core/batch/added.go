package batch

import (
	"runtime"
	"sync"
	"weak"

	"github.com/ThreeDotsLabs/watermill/message"
)

// added holds an [addedKey] for each batch handler, until its router is garbage collected. It's
// global because a router has no room for the fact, and AddBatchHandler doesn't get the middleware.
var added sync.Map

type addedKey struct {
	router  weak.Pointer[message.Router]
	handler string
}

// MarkAdded records that one of a router's handlers is a batch handler.
func MarkAdded(router *message.Router, handler string) {
	key := addedKey{router: weak.Make(router), handler: handler}
	added.Store(key, true)
	runtime.AddCleanup(router, added.Delete, any(key))
}

// IsAdded reports whether [MarkAdded] has been called for a router's handler.
func IsAdded(router *message.Router, handler string) bool {
	_, ok := added.Load(addedKey{router: weak.Make(router), handler: handler})
	return ok
}
