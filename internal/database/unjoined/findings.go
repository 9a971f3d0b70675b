package unjoined

import (
	"sync"
	"sync/atomic"

	"github.com/watermill-idempotency/idempotency/internal/core/handlerctx"
)

var (
	// findingsByGoroutine maps a goroutine ID to the *[findings] of the handler running on that
	// goroutine.
	findingsByGoroutine sync.Map

	// findingsCount is the number of entries in findingsByGoroutine. While it's zero, there's no
	// need for the slow lookup of the goroutine ID.
	findingsCount atomic.Int64
)

// findings is what one run of a handler has done without the message's context.
type findings struct {
	// refusal is the error of the first write or message.
	refusal error

	// reads has the file and line of the first read from each pool.
	reads map[Pool]string
}

// report passes the findings on, except for reads from other stores' pools, which are harmless.
func (f *findings) report(c *handlerctx.Context, reads *readState) {
	if f.refusal != nil {
		_ = handlerctx.MarkRollback(c, f.refusal) // It fails only if the handler has ended.
		return
	}

	for pool, location := range f.reads {
		if pool.Owns(c.Tx) {
			reads.isReported.Store(true)
			c.Tracer.TxMissed(c, location)
		}
	}
}

// updateFindings changes the findings of the current goroutine's handler.
func updateFindings(update func(found *findings)) {
	found := takeFindings()
	if found == nil {
		found = &findings{reads: map[Pool]string{}}
	}

	update(found)
	putFindings(found)
}

// takeFindings removes and returns the current goroutine's findings, or nil if it has none.
func takeFindings() *findings {
	if findingsCount.Load() == 0 {
		return nil
	}

	value, _ := findingsByGoroutine.LoadAndDelete(goroutineID())
	found, ok := value.(*findings)
	if ok {
		findingsCount.Add(-1)
	}
	return found
}

// putFindings stores the findings of a goroutine that has none. found may be nil.
func putFindings(found *findings) {
	if found != nil {
		findingsByGoroutine.Store(goroutineID(), found)
		findingsCount.Add(1)
	}
}
