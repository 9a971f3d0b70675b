package tables_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

var (
	errTimeout = &pgconn.PgError{Code: "57014"}
	errDenied  = &pgconn.PgError{Code: "42501"}
)

func TestTryOptional(t *testing.T) {
	t.Parallel()

	// Each attempt takes ten seconds.
	for name, c := range map[string]struct {
		attempts      []error
		ping          error
		deadline      time.Duration
		isCanceled    bool
		isUnavailable bool
	}{
		"Works":              {attempts: []error{nil}, ping: errTimeout},
		"Refused":            {attempts: []error{errDenied}, ping: errTimeout},
		"Recovers":           {attempts: []error{errTimeout, nil}},
		"KeepsFailing":       {attempts: []error{errTimeout, errTimeout}},
		"PingIsRefused":      {attempts: []error{errTimeout, errTimeout}, ping: errDenied},
		"Outage":             {attempts: []error{errTimeout}, ping: context.Canceled, isUnavailable: true},
		"OutageAtTheRetry":   {attempts: []error{errTimeout, errTimeout}, ping: errTimeout, isUnavailable: true},
		"OwnTimeLimit":       {attempts: []error{context.DeadlineExceeded}},
		"OutageAtOwnLimit":   {attempts: []error{context.DeadlineExceeded}, ping: errTimeout, isUnavailable: true},
		"Canceled":           {attempts: []error{errTimeout}, isCanceled: true},
		"DeadlineHasPassed":  {attempts: []error{errTimeout}, ping: errTimeout, deadline: 10 * time.Second},
		"OutageNearDeadline": {attempts: []error{errTimeout}, ping: errTimeout, deadline: 11 * time.Second, isUnavailable: true},
		"NoTimeForARetry":    {attempts: []error{errTimeout}, deadline: 29 * time.Second},
		"TimeForARetry":      {attempts: []error{errTimeout, nil}, deadline: 31 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				if c.deadline > 0 {
					ctx = lateContext{ctx, time.Now().Add(c.deadline)}
				}

				attempts := 0
				db := openFake(t, func(context.Context, string) error {
					if attempts < len(c.attempts) {
						return nil
					}
					return c.ping
				})

				err := tables.TryOptional(ctx, db, func() error {
					require.Less(t, attempts, len(c.attempts), "too many attempts")
					attempts++
					<-time.After(10 * time.Second)
					if c.isCanceled {
						cancel()
					}
					return c.attempts[attempts-1]
				})

				require.Len(t, c.attempts, attempts)
				require.ErrorIs(t, err, c.attempts[attempts-1])
				require.Equal(t, c.isUnavailable, errors.Is(err, tables.ErrUnavailable))
			})
		})
	}
}

// lateContext hasn't noticed its deadline yet, as when a driver times out first.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestOnlyLastingErrorsAreSetupErrors(t *testing.T) {
	t.Parallel()

	lasting := tables.AsSetupError(errDenied)

	require.ErrorIs(t, lasting, idempotency.ErrSetup)
	require.ErrorIs(t, lasting, errDenied)
	require.EqualError(t, tables.AsSetupError(lasting), lasting.Error())
	require.Same(t, errTimeout, tables.AsSetupError(errTimeout))
}
