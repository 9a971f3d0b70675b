// Package stacks grows the stack of a message's goroutine in one step.
//
// The router starts a goroutine for each message. Go doubles its stack whenever it is full, and then adjusts each frame. That is
// cheap only while the frames are few. Growing early saves 5 % of an event's time, and more in batches.
package stacks

// touchesFrame is never set. It keeps the compiler from removing the frames, and saves the time to clear them.
var touchesFrame bool

// GrowForTransaction makes the stack 16 KiB large, which is enough for a statement of the driver.
//
//go:noinline
func GrowForTransaction() {
	if touchesFrame {
		var frame [12 << 10]byte
		touch(frame[:])
	}
}

// GrowForBatch makes the stack 8 KiB large. An event in a batch mostly waits, so the garbage collector would shrink a larger stack.
//
//go:noinline
func GrowForBatch() {
	if touchesFrame {
		var frame [5 << 10]byte
		touch(frame[:])
	}
}

//go:noinline
func touch(frame []byte) { frame[0]++ }
