package main

import (
	"fmt"
	"strings"
)

// serviceLabels are the labels that distinguish one service from another. Any that a Prometheus
// setup doesn't use have no effect.
const serviceLabels = "cluster, namespace, job"

// promQL expands the placeholder $service in a query to [serviceLabels].
func promQL(query string) string {
	return strings.ReplaceAll(query, "$service", serviceLabels)
}

// counterQuery is like [promQL], but also expands $counter to the given selector.
func counterQuery(counter, query string) string {
	return promQL(strings.ReplaceAll(query, "$counter", counter))
}

// ratePerSecond returns a query for a counter's rate over 5 minutes, grouped by service and the
// given labels.
func ratePerSecond(counter, labels string) string {
	return fmt.Sprintf("sum by (%s, %s) (rate(%s[5m]))", serviceLabels, labels, counter)
}

// ageOfOldest returns a query for the seconds since the earliest timestamp in a gauge, grouped by
// service and the given labels.
func ageOfOldest(gauge, labels string) string {
	return fmt.Sprintf("time() - min by (%s, %s) (%s)", serviceLabels, labels, gauge)
}

// recentIncrease returns a query for how much a counter grew during the period, grouped by service
// and the given labels. A new series counts in full: it starts at 1, so increase() alone would miss
// an instance's first event.
func recentIncrease(counter, period, labels string) string {
	query := counterQuery(counter, `sum by ($service, $labels) (
  $counter unless last_over_time($counter[$period] offset $period)
  or increase($counter[$period])
)`)
	return strings.NewReplacer("$period", period, "$labels", labels).Replace(query)
}

// growthBySubscriber is like [recentIncrease], but keeps counting a new instance after it has stopped,
// as it does when a bad release is rolled back.
func growthBySubscriber(counter, period string) string {
	query := counterQuery(counter, `sum by ($service, subscriber) (
  last_over_time($counter[$period]) unless last_over_time($counter[$period] offset $period)
  or increase($counter[$period])
)`)
	return strings.ReplaceAll(query, "$period", period)
}

// wasPaused returns a query for the handlers that are paused or were resumed within the period.
// Alerts exclude these handlers to give them time to catch up.
func wasPaused(period string) string {
	return `last_over_time(` + pausedFor + `[` + period + `])`
}

// withNameLabel copies a query's "subscriber" label to "name", so that it can be matched with the
// parking gauges.
func withNameLabel(query string) string {
	return `label_replace(` + query + `, "name", "$1", "subscriber", "(.*)")`
}
