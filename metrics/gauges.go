package metrics

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Gauges for the state of this process.
var (
	oldestWaitingDesc = newDesc("oldest_waiting_timestamp_seconds",
		"Unix time when this process received the oldest message that is still being retried "+
			"or whose handler has been running for over a minute.",
		"subscriber")

	unavailableEventsDesc = newDesc("unavailable_events",
		"Number of events that this process is holding because a service their handler depends on is unavailable.",
		"subscriber")

	failuresHealedDesc = newDesc("failures_healed",
		"1 if every event that failed in this process in the last 15 minutes has since been processed, 0 otherwise. "+
			"Excludes parked events; see idempotency_parked_events.",
		"subscriber", "topic")

	retentionDesc = newDesc("retention_seconds",
		"Retention period for claims (records of processed events), as passed to metrics.New.")

	wiringMistakeDesc = newDesc("wiring_mistake",
		"1 for each configuration mistake that this process has logged. "+
			"Search the logs for the text in the mistake label.",
		"mistake")

	storeUpDesc = newDesc("store_up",
		"1 if the metrics were read from the database within 5 seconds and without errors, 0 otherwise.")
)

// Gauges for the claims and calls in the store.
var (
	claimsDesc = newDesc("claims",
		"Number of claims (records of processed events) in the database. Large counts are estimates.",
		"subscriber")

	oldestClaimDesc = newDesc("oldest_claim_timestamp_seconds",
		"Unix time when the oldest claim (record of a processed event) was created.",
		"subscriber")

	oldestUnpublishedDesc = newDesc("oldest_unpublished_timestamp_seconds",
		"Unix time when the handler processed the oldest event whose outgoing messages haven't been published yet.",
		"subscriber")

	pausedAtDesc = newDesc("paused_timestamp_seconds",
		"Unix time when the handler was paused. Absent if the handler isn't paused.",
		"subscriber")

	replayStartedDesc = newDesc("unfinished_replay_timestamp_seconds",
		"Unix time when the handler's replay started. Absent unless a replay is running or was interrupted.",
		"subscriber")

	uncertainCallsDesc = newDesc("uncertain_calls",
		"Number of external calls that have no recorded response and may or may not have been executed. "+
			"Capped at 1,000.")

	callRecordsDesc = newDesc("call_records",
		"Number of records of external calls, which are kept until you run purge-calls. Large counts are estimates. "+
			"From 1,000 up, the count can lag until the database updates its statistics.")
)

// Gauges for parked events.
var (
	parkedEventsDesc = newDesc("parked_events",
		"Number of parked events, by what they're waiting for: an automatic retry (retry), "+
			"an unavailable service (service), manual action (person), "+
			"or an earlier event with the same ordering key (key).",
		"name", "waits_for")

	parkedBytesDesc = newDesc("parked_bytes",
		"Total size of the handler's parked events, in bytes.",
		"name")

	oldestParkedDesc = newDesc("oldest_parked_timestamp_seconds",
		"Unix time when the oldest parked event was parked.",
		"name")

	parkingServedDesc = newDesc("parking_served",
		"1 if any instance has run this handler with parking enabled in the last minute, 0 otherwise.",
		"name")

	parkingFullDesc = newDesc("parking_full",
		"1 if a limit prevented a message from being parked in the last minute, 0 otherwise. "+
			"Resets when a parked event is discarded or no parked events are left.",
		"name")
)

// Gauges for outboxes.
var (
	outboxMessagesDesc = newDesc("outbox_messages",
		"Number of messages waiting in the outbox. Counts above 10,000 are estimates.",
		"outbox")

	outboxReadableDesc = newDesc("outbox_readable",
		"1 if the database role can read the outbox table, 0 if it can only insert into it.",
		"outbox")

	oldestInOutboxDesc = newDesc("oldest_outbox_timestamp_seconds",
		"Unix time when the oldest message still in the outbox was stored.",
		"outbox")

	setAsideMessagesDesc = newDesc("set_aside_messages",
		"Number of messages that operators have set aside from the outbox. Capped at 10,000.",
		"outbox")

	setAsideReadableDesc = newDesc("set_aside_readable",
		"1 if the outbox's table of set-aside messages could be read, 0 otherwise.",
		"outbox")
)

// Gauges for delayed messages. Only outboxes that have a table for them get these gauges.
var (
	delayedMessagesDesc = newDesc("delayed_messages",
		"Number of delayed messages that haven't been moved to the outbox yet. Capped at 10,000.",
		"outbox")

	nextDelayedDesc = newDesc("next_delayed_timestamp_seconds",
		"Unix time when the next delayed message is due.",
		"outbox")

	delayedOverdueDesc = newDesc("delayed_overdue_seconds",
		"Seconds since the earliest delayed message became due, by the database's clock, or 0 if none is due.",
		"outbox")

	delayedReadableDesc = newDesc("delayed_readable",
		"1 if the outbox's delayed messages table could be read, 0 otherwise.",
		"outbox")
)

// gaugeDescs lists every gauge for [Metrics.Describe].
var gaugeDescs = []*prometheus.Desc{
	oldestWaitingDesc,
	unavailableEventsDesc,
	failuresHealedDesc,
	retentionDesc,
	wiringMistakeDesc,
	storeUpDesc,

	claimsDesc,
	oldestClaimDesc,
	oldestUnpublishedDesc,
	pausedAtDesc,
	replayStartedDesc,
	uncertainCallsDesc,
	callRecordsDesc,

	parkedEventsDesc,
	parkedBytesDesc,
	oldestParkedDesc,
	parkingServedDesc,
	parkingFullDesc,

	outboxMessagesDesc,
	outboxReadableDesc,
	oldestInOutboxDesc,
	setAsideMessagesDesc,
	setAsideReadableDesc,

	delayedMessagesDesc,
	nextDelayedDesc,
	delayedOverdueDesc,
	delayedReadableDesc,
}

func newDesc(name, help string, labelNames ...string) *prometheus.Desc {
	return prometheus.NewDesc("idempotency_"+name, help, labelNames, nil)
}

// gauge returns a gauge's sample for one scrape.
func gauge(desc *prometheus.Desc, value float64, labelValues ...string) prometheus.Metric {
	return prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, labelValues...)
}

// boolGauge returns a sample that's 1 for true and 0 for false.
func boolGauge(desc *prometheus.Desc, value bool, labelValues ...string) prometheus.Metric {
	if value {
		return gauge(desc, 1, labelValues...)
	}
	return gauge(desc, 0, labelValues...)
}

// timestampGauge returns a sample in Unix seconds, with millisecond precision.
func timestampGauge(desc *prometheus.Desc, t time.Time, labelValues ...string) prometheus.Metric {
	return gauge(desc, float64(t.UnixMilli())/1000, labelValues...)
}
