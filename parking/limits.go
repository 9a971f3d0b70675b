package parking

import "time"

// These limits apply throughout the package. Those that belong to a single mechanism are declared
// next to it.
const (
	// defaultPollInterval is how often the table is polled, which bounds how late a retry starts.
	defaultPollInterval = time.Second

	// leaseDuration is how long a crashed instance's events wait before another instance can retry
	// them. If a lease expires too early, the claim still keeps the event from being applied twice.
	leaseDuration = 10 * time.Second

	// statementTimeout keeps a lost database connection from stalling all retries.
	statementTimeout = 30 * time.Second
)
