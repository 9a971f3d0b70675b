package main

import "strings"

// record is a recording rule. Prometheus evaluates them in their order, before the alerts.
type record struct{ name, query string }

const (
	handlerLabels    = serviceLabels + ", name"
	subscriberLabels = serviceLabels + ", subscriber"

	// These count parked events in the database, because the counter of attempts also grows with each retry of one event.
	failedEvents      = "name:idempotency_parked_events:failed"
	blockedEvents     = "name:idempotency_parked_events:failed_or_behind"
	oldFailedEvents   = "name:idempotency_parked_events:failed_before"
	newlyFailedEvents = "name:idempotency_parked_events:newly_failed"
	newlyParkedEvents = "name:idempotency_parked_events:increase4m"
	recentAttempts    = "name:idempotency_attempts:increase4m"

	finishedEvents = "subscriber:idempotency_finished:increase5m"
	wasBusy        = "subscriber:idempotency_finished:was_busy"
	pausedFor      = "subscriber:idempotency_paused:seconds"

	isFiring = `on (` + handlerLabels + `) ALERTS{alertname="IdempotencyParkedMany", alertstate="firing"}`
)

var records = []record{
	{pausedFor, `time() - max by (` + subscriberLabels + `) (last_over_time(idempotency_paused_timestamp_seconds[1d]))
and on (` + subscriberLabels + `) (
  idempotency_paused_timestamp_seconds
  # While no instance can read the database, as during a restart, the pause counts for up to a day.
  or ` + pausedFor + ` unless on (` + serviceLabels + `) idempotency_store_up == 1
)`},
	parkedRecord(failedEvents, "retry|person"),
	parkedRecord(blockedEvents, "retry|person|key"),
	// The number stands still while the alert fires, so that time alone does not end the alert.
	{oldFailedEvents, oldFailedEvents + " and " + isFiring + "\nor " + lowest(failedEvents, "900")},
	// Function increase would include the successes of the previous release, and miss all attempts before the first scrape.
	{recentAttempts, strings.ReplaceAll(`sum by (`+handlerLabels+`, outcome) (`+withName(`
  COUNTER - COUNTER offset 4m
    unless resets(COUNTER[5m]) > 0
  or COUNTER`)+`)`, "COUNTER", `idempotency_attempts_total{outcome=~"processed|parked"}`)},
	// After an outage, the next event of each ordering key waits for a retry, although it has not failed.
	{newlyFailedEvents, failedEvents + " - " + oldFailedEvents + `
- max by (` + handlerLabels + `) (max_over_time(idempotency_parked_events{waits_for="service"}[5m]))`},
	{newlyParkedEvents, blockedEvents + "\n- " + lowest(blockedEvents, "240")},
	// A new or restarted counter counts in full, because function increase would miss the first event after a restart.
	{finishedEvents, strings.ReplaceAll(`sum by (`+serviceLabels+`, subscriber) (
  last_over_time(COUNTER[5m])
    - last_over_time(COUNTER[1h] offset 5m) >= 0
  or last_over_time(COUNTER[5m])
)`, "COUNTER", `idempotency_attempts_total{outcome=~"processed|duplicate"}`)},
	// The 15 spare minutes allow for a gap in the traffic, and for a few last events as a stall begins.
	{wasBusy, `# The value is 1 if the handler had at least 10 events per 5 minutes in 55 of the last 70 minutes.
sum_over_time((` + finishedEvents + ` >= bool 10)[70m:1m]) >= bool 55
# Nothing is recorded while the handler is quiet, so the last value is that of its last event.
and ` + finishedEvents + ` > 0
# A pause keeps that value, however long it lasts.
or last_over_time(` + wasBusy + `[1d]) and ` + pausedFor},
}

const parksMany = `# Five events have failed within 15 minutes, and more than a tenth of the events of the last 4 minutes are parked.
` + newlyFailedEvents + ` >= 5
and ` + newlyParkedEvents + ` > ignoring (outcome) ` + recentAttempts + `{outcome="processed"} / 9
# The alert lasts until these events are gone.
or ` + failedEvents + ` > ` + oldFailedEvents + `
and ` + isFiring

// isQuiet keeps its state in the recorded series, which outlasts the handler's own series and a restart of Prometheus.
var isQuiet = `last_over_time(` + wasBusy + `[1d]) == 1
unless max_over_time(` + finishedEvents + `[5m]) > 0
unless on (job, subscriber) subscriber:idempotency_quiet:expected
unless ` + wasPaused("10m")

// wasPaused finds the handlers that are paused, or were resumed within the period. They need that time to catch up.
func wasPaused(period string) string {
	return `last_over_time(` + pausedFor + `[` + period + `])`
}

// parkedRecord counts the events that wait for one of the reasons. It keeps its value while the service restarts.
func parkedRecord(name, waitsFor string) record {
	return record{name, `max by (` + handlerLabels + `) (sum without (waits_for) (idempotency_parked_events{waits_for=~"` + waitsFor + `"}))
or ` + name + ` and on (` + handlerLabels + `) last_over_time(idempotency_parked_events[15m])`}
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
