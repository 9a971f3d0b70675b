// Package statementtest makes single statements of a store fail or hang, while all the others reach
// the real database. An outage can't reveal a swallowed error, because the next statement fails too.
package statementtest

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// Run runs the scenarios with each driver. MySQL needs [dbtest.MySQLMulti], since prepared statements
// aren't intercepted.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()

	drivers.Run(t, dbtest.Scenarios{
		"ErrorsAreReported":    testErrorsAreReported,
		"AnsweredCallIsKept":   testAnsweredCallIsKept,
		"PollsShareFailures":   testPollsShareFailures,
		"RetentionTakesTurns":  simulated(testRetentionTakesTurns),
		"RetentionAfterAWait":  simulated(testRetentionAfterAWait),
		"DelaysNeedTheirTable": testDelaysNeedTheirTable,
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"Upgrade":      testUpgrade,
		"DelayedStats": testDelayedStats,
	})
	drivers.Only("MySQL SQLite").Run(t, dbtest.Scenarios{"WithdrawalIsRetried": simulated(testWithdrawalIsRetried)})
	drivers.Only("PostgreSQL").Run(t, dbtest.Scenarios{
		"SkippedSchema": testSkippedSchema,
		"OutboxOnCitus": testOutboxOnCitus,
		"MissingTables": testMissingTables,
		"Predecessors":  testPredecessors,
	})
	drivers.Only("MySQL").Run(t, dbtest.Scenarios{
		"ClaimWithQuery":   testClaimWithQuery,
		"SizeColumnOutage": simulated(testSizeColumnOutage),
		"StatsFollowPlans": testStatsFollowPlans,
	})
	drivers.Only("SQLite").Run(t, dbtest.Scenarios{"StatsOfManyClaims": testStatsOfManyClaims})
}

func simulated(scenario func(*testing.T, dbtest.Driver)) func(*testing.T, dbtest.Driver) {
	return func(t *testing.T, d dbtest.Driver) {
		d.Simulate(t, func(t *testing.T) { scenario(t, d) })
	}
}
