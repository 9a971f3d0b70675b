package incidents

import (
	"regexp"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

const floodGuide = "failures.md"

// recoverFromFlood follows the runbook for a flood of final failures, once the good release is
// back. It restarts the service, and returns when the runbook's check passes.
func recoverFromFlood(s *shop, since string) {
	s.export("SINCE=" + since)
	list := func() string { return s.runBlock(floodGuide, "--final-failures") }
	isComplete := regexp.MustCompile(` 0 forgotten`).MatchString

	// This service doesn't use WithPause.
	s.stop(syscall.SIGTERM)
	failed := find(s.t, `([\d,]+) still failed`, list())
	s.runBlock(floodGuide, "failed.json")
	s.runBlock(floodGuide, "delete from failure")
	require.Contains(s.t, s.runBlock(floodGuide, "idempotency forget"), "Deleted: "+failed+" claims")
	require.False(s.t, isComplete(list()), "the check must fail until the events have been redelivered")

	s.rewind(recoverStep(10), s.name+labels, s.name+"-orders", since)
	s.start(good)

	await.True(s.t, func() bool { return isComplete(list()) })
	require.NotRegexp(s.t, `failed +carrier: 422`, list())
}
