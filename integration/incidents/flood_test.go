package incidents

import (
	"regexp"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// recoverFromFlood follows the runbook for a flood of final failures, once the good release is
// back. It restarts the service, and returns when the runbook's check passes.
func recoverFromFlood(s *shop, since string) {
	s.export("SINCE=" + since)
	list := func() string {
		return s.runBlock(`idempotency changes "$HANDLER" --since "$SINCE" --final-failures`)
	}
	isComplete := regexp.MustCompile(` 0 forgotten`).MatchString

	// This service doesn't use WithPause.
	s.stop(syscall.SIGTERM)
	failed := find(s.t, `([\d,]+) still failed`, list())
	s.runBlock("failed.json")
	s.runBlock("delete from failure")
	require.Contains(s.t, s.runBlock(`idempotency forget "$HANDLER" --since "$SINCE" --final-failures`), "Deleted: "+failed+" claims")
	require.False(s.t, isComplete(list()), "the check must fail until the events have been redelivered")

	s.rewind(s.name+labels, s.name+"-orders", since)
	s.start(good)

	await.True(s.t, func() bool { return isComplete(list()) })
	require.NotRegexp(s.t, `failed +carrier: 422`, list())
}
