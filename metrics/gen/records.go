package main

import "strings"

// This file finds a handler that parks most of its events. It counts parked events in the database, because the counter of attempts
// also grows with each retry of one event.

// record is a recording rule. Prometheus evaluates them in their order, before the alerts.
type record struct{ name, query string }

const (
	handlerLabels = serviceLabels + ", name"

	failedEvents    = "name:idempotency_parked_events:failed"
	blockedEvents   = "name:idempotency_parked_events:failed_or_behind"
	oldFailedEvents = "name:idempotency_parked_events:failed_before"
	recentAttempts  = "name:idempotency_attempts:increase4m"

	processed = `idempotency_attempts_total{outcome="processed"}`
	isFiring  = `on (` + handlerLabels + `) ALERTS{alertname="IdempotencyParkedMany", alertstate="firing"}`
)

var records = []record{
	parkedRecord(failedEvents, "retry|person"),
	parkedRecord(blockedEvents, "retry|person|key"),
	// The number stands still while the alert fires, so that time alone does not end the alert.
	{oldFailedEvents, oldFailedEvents + " and " + isFiring + "\nor " + lowest(failedEvents, "900")},
	// Function increase would include the successes of the previous release, and miss all attempts before the first scrape.
	{recentAttempts, strings.ReplaceAll(`sum by (`+handlerLabels+`, outcome) (`+withName(`
  COUNTER - COUNTER offset 4m
    unless resets(COUNTER[5m]) > 0
  or COUNTER`)+`)`, "COUNTER", `idempotency_attempts_total{outcome=~"processed|parked"}`)},
}

// newlyFailed leaves out a recent outage. After one, the next event of each ordering key waits for a retry, although it has not failed.
const newlyFailed = failedEvents + ` - ` + oldFailedEvents + `
    - max by (` + handlerLabels + `) (max_over_time(idempotency_parked_events{waits_for="service"}[5m]))`

// parksMost is the condition of the alert IdempotencyParkedMany on the number of failed events. Prometheus accepts the comments.
var parksMost = `- ` + oldFailedEvents + ` >= 1
and (
  ` + newlyFailed + ` >= 2
  and ` + newlyParked("900") + ` >= 3
  and (
    # Most events of the last 4 minutes are parked.
    ` + newlyParked("240") + ` > 0
      >= ignoring (outcome) ` + recentAttempts + `{outcome="processed"}
    # The name in a Lot may differ from the subscriber ID, so all subscribers that park under another name count.
    or (` + newlyParked("240") + ` > 0
      unless on (cluster, namespace, name) ` + recentAttempts + `)
      >= on (` + serviceLabels + `) group_left () sum by (` + serviceLabels + `) (
        ` + recentAttempts + `{outcome="processed"} and ignoring (outcome) ` + recentAttempts + `{outcome="parked"} > 0
        unless ignoring (outcome) ` + failedEvents + `
      )
  )
  # Many events are parked and nothing succeeds. If all have one ordering key, only the first has failed.
  or ` + newlyFailed + ` >= 1
    and ` + newlyParked("240") + ` >= 100
    and sum by (` + handlerLabels + `) (` + withName(processed+` - `+processed+` offset 1m or `+processed) + `) == 0
  # The alert lasts until the events are gone.
  or ` + failedEvents + ` and ` + isFiring + `
)`

// parkedRecord counts the events that wait for one of the reasons. It keeps its value while the service restarts.
func parkedRecord(name, waitsFor string) record {
	return record{name, `max by (` + handlerLabels + `) (sum without (waits_for) (idempotency_parked_events{waits_for=~"` + waitsFor + `"}))
or ` + name + ` and on (` + handlerLabels + `) last_over_time(idempotency_parked_events[15m])`}
}

func newlyParked(seconds string) string {
	return blockedEvents + " - " + lowest(blockedEvents, seconds)
}

// lowest returns the lowest recent number of parked events. If all of them are younger, that is 0, even if no scrape has seen it.
func lowest(events, seconds string) string {
	return `(0 * (time() - min by (` + handlerLabels + `) (idempotency_oldest_parked_timestamp_seconds) <= ` + seconds + `)
      or min_over_time(` + events + `[` + seconds + `s]))`
}

// withName copies the subscriber ID to the label that the gauges of parking have.
func withName(query string) string {
	return `label_replace(` + query + `, "name", "$1", "subscriber", "(.*)")`
}
