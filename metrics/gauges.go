package metrics

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Gauges for the state of this process.
var (
	oldestWaitingDesc = newDesc("oldest_waiting_timestamp_seconds",
		"When this process got the oldest message that it retries, or whose handler has run for a minute.",
		"subscriber")

	unavailableEventsDesc = newDesc("unavailable_events",
		"Events that are held in this process because another service is unavailable.",
		"subscriber")

	failuresHealedDesc = newDesc("failures_healed",
		"1 if all possible dead letters of this process from the last 15 minutes have been processed since, else 0. "+
			"Parked events do not count; see idempotency_parked_events.",
		"subscriber", "topic")

	retentionDesc = newDesc("retention_seconds",
		"How long claims are kept.")

	wiringMistakeDesc = newDesc("wiring_mistake",
		"1 for each mistake in the wiring that this process has logged. The label is a part of the log line.",
		"mistake")

	storeUpDesc = newDesc("store_up",
		"1 if the database answered within 5 seconds, else 0.")
)

// Gauges for the claims and calls in the store.
var (
	claimsDesc = newDesc("claims",
		"Stored claims. Large numbers are estimates.",
		"subscriber")

	oldestClaimDesc = newDesc("oldest_claim_timestamp_seconds",
		"When the oldest claim was made.",
		"subscriber")

	oldestUnpublishedDesc = newDesc("oldest_unpublished_timestamp_seconds",
		"When the oldest event whose returned messages are still stored was claimed.",
		"subscriber")

	pausedAtDesc = newDesc("paused_timestamp_seconds",
		"When the handler was paused. A handler that is not paused has no value.",
		"subscriber")

	uncertainCallsDesc = newDesc("uncertain_calls",
		"Calls that got no answer and may have been executed, up to 1,000.")
)

// Gauges for parked events.
var (
	parkedEventsDesc = newDesc("parked_events",
		"Parked events, by what they wait for: "+
			"a retry, a service, a person, or an earlier event with the same ordering key.",
		"name", "waits_for")

	parkedBytesDesc = newDesc("parked_bytes",
		"Size of the parked messages.",
		"name")

	oldestParkedDesc = newDesc("oldest_parked_timestamp_seconds",
		"When the oldest parked event was parked.",
		"name")

	parkingServedDesc = newDesc("parking_served",
		"1 if a subscriber with this subscriber ID ran in the last minute, else 0.",
		"name")

	parkingFullDesc = newDesc("parking_full",
		"1 if a limit kept a message from being parked in the last minute, else 0. "+
			"A discard or an emptied parking resets it.",
		"name")
)

// Gauges for outboxes.
var (
	outboxMessagesDesc = newDesc("outbox_messages",
		"Messages that wait in the outbox. Numbers above 10,000 are estimates.",
		"outbox")

	outboxReadableDesc = newDesc("outbox_readable",
		"0 if the role may insert into the outbox but not read it, else 1.",
		"outbox")

	oldestInOutboxDesc = newDesc("oldest_outbox_timestamp_seconds",
		"When the oldest message that waits in the outbox was stored.",
		"outbox")
)

// Gauges for delayed messages. Only outboxes that have a table for them get these gauges.
var (
	delayedMessagesDesc = newDesc("delayed_messages",
		"Delayed messages that have not moved to the outbox yet. Counting stops at 10,000.",
		"outbox")

	nextDelayedDesc = newDesc("next_delayed_timestamp_seconds",
		"When the next delayed message is due.",
		"outbox")

	delayedOverdueDesc = newDesc("delayed_overdue_seconds",
		"How long ago the next delayed message was due, by the database's clock, or 0 if none is due.",
		"outbox")

	delayedReadableDesc = newDesc("delayed_readable",
		"1 if the outbox's table of delayed messages could be read, else 0.",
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
	uncertainCallsDesc,

	parkedEventsDesc,
	parkedBytesDesc,
	oldestParkedDesc,
	parkingServedDesc,
	parkingFullDesc,

	outboxMessagesDesc,
	outboxReadableDesc,
	oldestInOutboxDesc,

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
