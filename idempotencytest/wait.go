package idempotencytest

import (
	"time"
)

// waitForNextSecond sleeps until a timestamp in whole seconds is sure to differ from one taken at
// since.
func waitForNextSecond(since time.Time) {
	const justOverASecond = 1100 * time.Millisecond
	time.Sleep(time.Until(since.Add(justOverASecond))) //nolint:forbidigo // The clock itself must advance.
}

// waitUntil polls condition, and reports whether it became true within the timeout.
func waitUntil(timeout time.Duration, condition func() bool) bool {
	ticker := time.NewTicker(2 * time.Millisecond)
	defer ticker.Stop()
	deadline := time.After(timeout)

	for !condition() {
		select {
		case <-ticker.C:
		case <-deadline:
			return false
		}
	}
	return true
}
