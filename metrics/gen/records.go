package main

import (
	"strconv"
	"time"
)

// recordingRule is a Prometheus recording rule, which stores a query's result as a new series.
type recordingRule struct {
	name  string
	query string
}

// Recorded series for the IdempotencyParkedMany alert. They count parked events in the database
// rather than parked attempts, because the attempts counter also grows with every retry of the same
// event.
const (
	// failedEvents counts the parked events that need a retry or manual attention.
	failedEvents = "name:idempotency_parked_events:failed"

	// blockedEvents counts failedEvents plus the events that are parked behind an earlier one.
	blockedEvents = "name:idempotency_parked_events:failed_or_behind"

	// oldFailedEvents is the lowest value of failedEvents in the last 15 minutes. It's frozen while
	// IdempotencyParkedMany is firing.
	oldFailedEvents = "name:idempotency_parked_events:failed_before"

	// newlyFailedEvents is how far failedEvents has risen above oldFailedEvents, minus the events
	// that were recently waiting for an unavailable service.
	newlyFailedEvents = "name:idempotency_parked_events:newly_failed"

	// newlyParkedEvents is how much blockedEvents has grown in the last 4 minutes.
	newlyParkedEvents = "name:idempotency_parked_events:increase4m"
)

// Recorded series for each handler's activity.
const (
	// recentAttempts counts processed and parked attempts over the same 4 minutes as
	// newlyParkedEvents, so that the two can be compared.
	recentAttempts = "name:idempotency_attempts:increase4m"

	// finishedEvents counts the events processed or skipped as duplicates in the last 5 minutes.
	finishedEvents = "subscriber:idempotency_finished:increase5m"

	// wasBusy is 1 if the handler had steady traffic up to its latest event.
	wasBusy = "subscriber:idempotency_finished:was_busy"

	// pausedFor is the number of seconds since the handler was paused. Only paused handlers have
	// this series.
	pausedFor = "subscriber:idempotency_paused:seconds"
)

// recentMinutes is the window that newlyParkedEvents and recentAttempts must share. It also appears
// in their names.
const recentMinutes = 4

// recordingRules are evaluated in order, so a rule must come after the ones it uses. A rule that
// refers to itself gets its previous value.
var recordingRules = []recordingRule{
	{
		name: pausedFor,
		query: promQL(`time() - max by ($service, subscriber) (last_over_time(idempotency_paused_timestamp_seconds[1d]))
and on ($service, subscriber) (
  idempotency_paused_timestamp_seconds
  # If no instance can read the database, such as during a restart, assume the pause continues for up to a day.
  or ` + pausedFor + ` unless on ($service) idempotency_store_up == 1
)`),
	},

	parkedEventsRule(failedEvents, "retry|person"),
	parkedEventsRule(blockedEvents, "retry|person|key"),

	// This baseline is frozen while the alert is firing, so that the alert doesn't resolve just
	// because time has passed.
	{
		name:  oldFailedEvents,
		query: whileParkedManyFires(oldFailedEvents, " ") + "\nor " + fewestParked(failedEvents, 15*time.Minute),
	},

	// Subtract the earlier value, but count a new or reset counter in full. After a deployment,
	// increase() would include the successes of the replaced instances, and miss all attempts
	// before the first scrape.
	{
		name: recentAttempts,
		query: counterQuery(`idempotency_attempts_total{outcome=~"processed|parked"}`,
			`sum by ($service, name, outcome) (`+withNameLabel(`
  $counter - $counter offset `+strconv.Itoa(recentMinutes)+`m
    unless resets($counter[5m]) > 0
  or $counter`)+`)`),
	},

	// After an outage, the next event of each ordering key waits for a retry even though it hasn't
	// failed. Subtracting the events that were waiting for a service makes up for that.
	{
		name: newlyFailedEvents,
		query: promQL(failedEvents + " - " + oldFailedEvents + `
- max by ($service, name) (max_over_time(idempotency_parked_events{waits_for="service"}[5m]))`),
	},

	{
		name:  newlyParkedEvents,
		query: blockedEvents + "\n- " + fewestParked(blockedEvents, recentMinutes*time.Minute),
	},

	// A counter that's new or has been reset counts in full, because increase() would miss the
	// first event after a restart.
	{
		name: finishedEvents,
		query: counterQuery(`idempotency_attempts_total{outcome=~"processed|duplicate"}`,
			`sum by ($service, subscriber) (
  last_over_time($counter[5m])
    - last_over_time($counter[1h] offset 5m) >= 0
  or last_over_time($counter[5m])
)`),
	},

	// Requiring only 55 of 70 minutes allows for a gap in the traffic, and for a trickle of events
	// as a stall begins.
	{
		name: wasBusy,
		query: `# 1 if the handler finished at least 10 events per 5 minutes during 55 of the last 70 minutes.
sum_over_time((` + finishedEvents + ` >= bool 10)[70m:1m]) >= bool 55
# Record nothing while the handler is idle, so the latest sample dates from its last event.
and ` + finishedEvents + ` > 0
# Carry that sample forward for as long as the handler is paused.
or last_over_time(` + wasBusy + `[1d]) and ` + pausedFor,
	},
}

// parkedEventsRule returns a rule that counts the parked events whose waits_for label matches a
// pattern. The series keeps its value while the service restarts.
func parkedEventsRule(name, waitsFor string) recordingRule {
	selector := `idempotency_parked_events{waits_for=~"` + waitsFor + `"}`
	return recordingRule{
		name: name,
		query: promQL(`max by ($service, name) (sum without (waits_for) (` + selector + `))
or ` + name + ` and on ($service, name) last_over_time(idempotency_parked_events[15m])`),
	}
}

// fewestParked returns a query for the minimum of a count of parked events during the period. If
// all the events were parked within the period, the minimum is 0 even if no scrape saw that value.
func fewestParked(series string, period time.Duration) string {
	seconds := strconv.Itoa(int(period.Seconds()))
	oldestAge := ageOfOldest("idempotency_oldest_parked_timestamp_seconds", "name")

	// Multiplying by 0 turns each series that passes the age filter into a 0 with the same labels.
	return `(0 * (` + oldestAge + ` <= ` + seconds + `)
      or min_over_time(` + series + `[` + seconds + `s]))`
}
