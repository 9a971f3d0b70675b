package parking

import (
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// These defaults are documented on the options that change them.
const (
	defaultRetries      = 80
	defaultFirstDelay   = 2 * time.Second
	defaultLongestDelay = time.Hour

	defaultMaxEvents    = 100_000
	defaultMaxBytes     = 1 << 30
	defaultMaxKeyEvents = 10_000
	defaultMaxKeyBytes  = 128 << 20
)

// config holds the settings that an [Option] can change.
type config struct {
	keyFunc      func(msg *message.Message) string
	needsOrder   bool
	retries      int
	firstDelay   time.Duration
	longestDelay time.Duration
	limits       parked.Limits
	logger       watermill.LoggerAdapter
}

// newConfig applies opts to the defaults, without validating the result. defaultLogger may be nil.
func newConfig(defaultLogger watermill.LoggerAdapter, opts []Option) (config, error) {
	if defaultLogger == nil {
		defaultLogger = logs.Default()
	}

	cfg := config{
		needsOrder:   true,
		retries:      defaultRetries,
		firstDelay:   defaultFirstDelay,
		longestDelay: defaultLongestDelay,
		limits: parked.Limits{
			Events:    defaultMaxEvents,
			Bytes:     defaultMaxBytes,
			KeyEvents: defaultMaxKeyEvents,
			KeyBytes:  defaultMaxKeyBytes,
		},
		logger: defaultLogger,
	}

	for _, opt := range opts {
		if opt == nil {
			return config{}, errors.New("an option is nil")
		}
		opt(&cfg)
	}

	return cfg, nil
}

// validate reports all invalid options at once.
func (c *config) validate() error {
	var errs []error
	check := func(isValid bool, text string) {
		if !isValid {
			errs = append(errs, errors.New(text))
		}
	}

	check(c.retries >= 0, "WithRetries: the number is negative; use 0 or more")
	check(c.firstDelay >= time.Millisecond, "WithBackoff: first is too short; use a millisecond or more")
	check(c.firstDelay <= c.longestDelay, "WithBackoff: first exceeds longest; swap them")
	check(c.limits.Events > 0 && c.limits.Bytes > 0, "WithLimit: nothing fits; use positive numbers")
	check(c.limits.KeyEvents > 0 && c.limits.KeyBytes > 0, "WithKeyLimit: nothing fits; use positive numbers")
	check(c.logger != nil, "WithLogger: the logger is nil; use watermill.NopLogger{} for silence")

	return errors.Join(errs...)
}

// pollInterval returns the time between polls, which is never longer than the first retry delay.
func (c *config) pollInterval() time.Duration {
	return min(defaultPollInterval, c.firstDelay)
}
