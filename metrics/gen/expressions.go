package main

// This file holds the longer PromQL expressions of individual alerts and their panels. They build
// on the recorded series in records.go.

// deadLetters counts failed events the way [recentIncrease] does, but excludes instances whose
// failed events have all been processed since. An instance's failures still count after it has
// stopped.
var deadLetters = counterQuery(`idempotency_attempts_total{outcome=~"failed|refused"}`,
	`sum by ($service, subscriber, topic) (
  (
    last_over_time($counter[15m]) unless last_over_time($counter[15m] offset 15m)
    or increase($counter[15m])
  ) unless ignoring (outcome) last_over_time(idempotency_failures_healed[15m]) == 1
)`)

// claimsOverdueBy is how far the age of a handler's oldest claim exceeds the retention. It uses the
// longest retention of the last 3 hours, so a retention that was just lowered doesn't count yet.
//
// Other services in the same database may keep their claims for longer, so the query covers only
// the service's own subscriber IDs: those that have received an event since it started, and those
// that no other service reports.
var claimsOverdueBy = promQL(`time() - min by ($service, subscriber) (
  idempotency_oldest_claim_timestamp_seconds and on ($service, subscriber) idempotency_attempts_total
  or idempotency_oldest_claim_timestamp_seconds and on (cluster, namespace, subscriber)
    ` + isReportedByOneService + `
) - on ($service) group_left () max by ($service) (max_over_time(idempotency_retention_seconds[3h]))`)

// isReportedByOneService matches the subscriber IDs whose claims are visible to only one job.
var isReportedByOneService = promQL(`count by (cluster, namespace, subscriber) ` +
	`(count by ($service, subscriber) (idempotency_oldest_claim_timestamp_seconds)) == 1`)

// catchUpHours leaves enough time for the first purge after downtime, and for a purge that deletes
// millions of claims.
const catchUpHours = "3"

// isNotCatchingUp matches handlers whose oldest claim is no younger than it was [catchUpHours] ago.
var isNotCatchingUp = promQL(`min by ($service, subscriber) (idempotency_oldest_claim_timestamp_seconds)
  - min by ($service, subscriber) (idempotency_oldest_claim_timestamp_seconds offset ` + catchUpHours + `h) ` +
	`<= ` + catchUpHours + ` * 3600`)

// hadNoTraffic matches handlers that finished no events for hours. The library keeps their last
// claims on purpose, because their broker may be down. The query looks at the period from 5 to 2
// hours ago, so a handler still matches for 2 hours after its traffic resumes.
var hadNoTraffic = promQL(`sum by ($service, subscriber) ` +
	`(increase(idempotency_attempts_total{outcome=~"processed|duplicate"}[3h] offset 2h)) == 0`)

// dividedByRetention turns a query for a duration into a fraction of the service's retention. The
// division goes on a new line with the given indent.
func dividedByRetention(duration, indent string) string {
	return duration + "\n" + indent +
		promQL(`/ on ($service) group_left () max by ($service) (idempotency_retention_seconds)`)
}

// hadLongPause matches handlers that were recently paused for more than half the retention. Old
// duplicates are harmless then: the broker redelivers the last events after a pause, and the
// library keeps their claims for that reason.
var hadLongPause = dividedByRetention(wasPaused("2h"), "  ") + " > 0.5"

// isQuiet matches handlers that were busy and have stopped finishing events. It relies only on
// recorded series, which outlast both the handler's own series and a Prometheus restart.
//
// Users can record subscriber:idempotency_quiet:expected themselves to exempt a handler, for
// example at night. The runbook shows how.
var isQuiet = `last_over_time(` + wasBusy + `[1d]) == 1
unless max_over_time(` + finishedEvents + `[5m]) > 0
unless on (job, subscriber) subscriber:idempotency_quiet:expected
unless ` + wasPaused("10m")

// hasFlood matches handlers whose final failures exceed 5 plus a tenth of their events. The 5 keeps a
// run of bad luck in light traffic from paging anyone, and the longer period is for handlers that get
// fewer than six events in the shorter one. Package operator applies the same rule to the audit log.
var hasFlood = floodWithin("5m") + "\nor " + floodWithin("1h")

const finalFailures = "idempotency_final_failures_total"

// floodWithin solves failed > 5 + (failed + processed) / 10 for failed.
func floodWithin(period string) string {
	processed := growthBySubscriber(`idempotency_attempts_total{outcome="processed"}`, period)
	return growthBySubscriber(finalFailures, period) + " > (50 + " + processed + ") / 9"
}

// hasParkedMany matches handlers from when they start parking many events until those events are
// gone. Its halves need no parentheses, because "and" binds more tightly than "or".
var hasParkedMany = `# Fire when at least five events have failed within 15 minutes, ` +
	`and over 10% of events in the last 4 minutes were parked.
` + isParkingMany + `
# Keep firing until the number of failed events drops back to its earlier level.
or ` + stillHasManyParked

// isParkingMany matches handlers that are parking more than a tenth of their events, which means
// more than one parked event for every 9 processed.
const isParkingMany = newlyFailedEvents + ` >= 5
and ` + newlyParkedEvents + ` > ignoring (outcome) ` + recentAttempts + `{outcome="processed"} / 9`

// stillHasManyParked matches handlers that have more failed events than before
// IdempotencyParkedMany began firing.
var stillHasManyParked = whileParkedManyFires(failedEvents+" > "+oldFailedEvents, "\n")

// whileParkedManyFires limits a query to the handlers for which IdempotencyParkedMany is firing.
// separator is the whitespace that follows the query.
func whileParkedManyFires(query, separator string) string {
	return query + separator +
		promQL(`and on ($service, name) ALERTS{alertname="IdempotencyParkedMany", alertstate="firing"}`)
}
