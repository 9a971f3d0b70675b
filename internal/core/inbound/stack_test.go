package inbound_test

import (
	"runtime/debug"
	"testing"
	"unsafe"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/inbound"
)

// A later compiler might remove the frames, because nothing touches them.
func TestAGrownStackIsNotCopiedAgain(t *testing.T) {
	// The garbage collector would shrink the stack.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))

	require.True(t, moves(func() {}, 5), "a stack that has not grown")
	require.False(t, moves(inbound.GrowStackForBatch, 5))
	require.True(t, moves(inbound.GrowStackForBatch, 12))
	require.False(t, moves(inbound.GrowStackForTransaction, 12))
}

// moves reports whether Go copies the stack of a new goroutine that calls grow and then uses some KiB.
func moves(grow func(), kib int) bool {
	hasMoved := make(chan bool)
	go func() {
		var local byte
		grow()
		before := uintptr(unsafe.Pointer(&local))
		use(kib)
		hasMoved <- uintptr(unsafe.Pointer(&local)) != before
	}()
	return <-hasMoved
}

//go:noinline
func use(kib int) byte {
	var frame [1 << 10]byte
	if kib > 1 {
		frame[kib] = use(kib - 1)
	}
	return frame[kib+1]
}
