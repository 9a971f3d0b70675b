package inbound

// This file grows the stack of a message's goroutine in one step.
//
// The router starts a new goroutine for each message. Whenever its stack fills up, the runtime
// copies it to one twice the size and adjusts every frame, which is cheap only while there are few
// frames. Calling a function with a large frame early on avoids the later copies. That saves 5% of
// the time per event, and more in batches.

// Stack sizes are powers of two. Each frame is more than half of its target size, and leaves room
// for the frames that are already on the stack.
const (
	transactionFrameSize = 12 << 10
	batchFrameSize       = 5 << 10
)

// touchesFrame is always false, but the compiler can't know that. It therefore reserves stack space
// for the arrays below, while the code that would zero them never runs.
var touchesFrame bool

// GrowStackForTransaction grows the stack to 16 KiB, which is enough for a driver to run a statement.
//
//go:noinline
func GrowStackForTransaction() {
	if touchesFrame {
		var frame [transactionFrameSize]byte
		touch(frame[:])
	}
}

// GrowStackForBatch grows the stack to 8 KiB. An event in a batch spends most of its time waiting,
// so the garbage collector would just shrink a larger stack again.
//
//go:noinline
func GrowStackForBatch() {
	if touchesFrame {
		var frame [batchFrameSize]byte
		touch(frame[:])
	}
}

// touch uses frame so that the compiler can't optimize it away.
//
//go:noinline
func touch(frame []byte) {
	frame[0]++
}
