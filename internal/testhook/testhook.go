// Package testhook lets an outbox stop along with the test whose broker it wraps. A test often can't
// reach the Publisher that its service has opened, and a leftover one would keep its table reserved
// against the next test's service.
package testhook

// Hook is embedded by the brokers of package idempotencytest. It adds no exported methods.
type Hook struct {
	// A pointer keeps the broker comparable.
	cleanup *func(fn func())
}

// New returns a Hook that registers functions with cleanup.
func New(cleanup func(fn func())) Hook {
	return Hook{cleanup: &cleanup}
}

func (h Hook) testHook() Hook {
	return h
}

// OnStop has fn called when the service under test stops. It does nothing unless broker embeds a
// [Hook].
func OnStop(broker any, fn func()) {
	if holder, ok := broker.(interface{ testHook() Hook }); ok {
		(*holder.testHook().cleanup)(fn)
	}
}
