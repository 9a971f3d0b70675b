// Package metrics exports Prometheus metrics about the middleware, such as how many events were processed, skipped, parked or failed.
// You need it only if you want a dashboard or alerts. It is a module of its own, so that other services do not depend on Prometheus.
//
//	m := metrics.New(store, retention)
//	prometheus.MustRegister(m)
//	idem, err := idempotency.New(store, idempotency.WithRetention(retention), idempotency.WithObserver(m.Observe))
//
// Counters and histograms describe the attempts of this process. Most gauges are read from the database during a scrape, so all
// instances report the same values for them. If the database has the tables of package parking, the gauges include parked events.
// They include each outbox of the database that the role may read. If the role may only insert into one, idempotency_outbox_readable is 0.
//
// The transactions of events leave one connection of the pool free. If your other code can exhaust the pool, give [New] a store on a
// pool of its own, with two connections. Otherwise, a scrape may have to wait.
//
// The labels subscriber and name both contain the subscriber ID. Only if you use a parking.Lot, name is the name that you passed to
// its method Subscriber.
//
// # Dashboard and alerts
//
// The folder of this package contains two files. Import dashboard.json into Grafana, and add alerts.yml to the rule_files of Prometheus.
// The manual says what to do about each alert: https://github.com/watermill-idempotency/idempotency/blob/main/docs/alerts.md
package metrics
