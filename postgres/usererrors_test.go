package postgres_test

import (
	"context"
	"database/sql/driver"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// wrappingError has methods that panic on a nil pointer.
type wrappingError struct{ cause error }

func (e *wrappingError) Error() string { return e.cause.Error() }
func (e *wrappingError) Unwrap() error { return e.cause }

const nilErrorText = "a nil *postgres_test.wrappingError was returned"

type nilErrorValuer struct{}

func (nilErrorValuer) Value() (driver.Value, error) { return "label", (*wrappingError)(nil) }

func TestNilPointerAsAnError(t *testing.T) {
	t.Parallel()
	b := open(t, pgtest.Config(t, 2))
	var nilPointer error = (*wrappingError)(nil)
	copyFrom := func(source pgx.CopyFromSource) func(context.Context, pgx.Tx) error {
		return func(ctx context.Context, tx pgx.Tx) error {
			_, err := tx.CopyFrom(ctx, pgx.Identifier{b.schema, "effect"}, []string{"name"}, source)
			return err
		}
	}

	for name, handler := range map[string]func(context.Context, pgx.Tx) error{
		"a source's Values": copyFrom(pgx.CopyFromSlice(1, func(int) ([]any, error) { return nil, nilPointer })),
		"a source's Err":    copyFrom(pgx.CopyFromFunc(func() ([]any, error) { return nil, nilPointer })),
		"a Valuer": func(ctx context.Context, tx pgx.Tx) error {
			return tx.QueryRow(ctx, "select $1::text", nilErrorValuer{}).Scan(new(string))
		},
		"a Scanner": func(ctx context.Context, tx pgx.Tx) error {
			return tx.QueryRow(ctx, "select 1").Scan(scanner(func(any) error { return nilPointer }))
		},
	} {
		require.ErrorContains(t, b.deliver(t, handler), nilErrorText, name)
	}
	b.requireEffects(t, map[string]int{})
}

func TestNilPointerFromAHookOfThePool(t *testing.T) {
	t.Parallel()
	var isBroken atomic.Bool
	config := pgtest.Config(t, 2)
	config.PrepareConn = func(context.Context, *pgx.Conn) (bool, error) {
		if isBroken.Load() {
			return true, (*wrappingError)(nil)
		}
		return true, nil
	}
	b := open(t, config)
	isBroken.Store(true)

	_, _, err := b.Claim(t.Context(), idempotency.Claim{SubscriberID: "shipping", EventID: "1"})

	require.ErrorContains(t, err, nilErrorText)
}
