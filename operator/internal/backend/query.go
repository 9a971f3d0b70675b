package backend

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// WithTimeout runs do with a deadline. If do fails after the deadline, its error is replaced with
// one that tells the user what to look for. Refusals are kept, since they already say what to do.
func WithTimeout(ctx context.Context, timeout time.Duration, do func(ctx context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	err := do(ctx)
	if err == nil || errors.Is(err, parked.ErrDeclined) {
		return err
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("the database took longer than %v to respond; check for a locked table or heavy load",
			timeout)
	}
	return err
}

// QueryWithTimeout is [WithTimeout] for a function that returns a value. A partial value is
// returned along with the error.
func QueryWithTimeout[T any](
	ctx context.Context, timeout time.Duration, query func(ctx context.Context) (T, error),
) (T, error) {
	var value T
	err := WithTimeout(ctx, timeout, func(ctx context.Context) error {
		var err error
		value, err = query(ctx)
		return err
	})
	return value, err
}

// IgnoreUnsupported returns nil for an error that only says that an optional table isn't
// available.
func IgnoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}

// IsStorable reports whether a database accepts text as a string. Other text can't match anything,
// and querying for it would return an error rather than an empty result.
func IsStorable(text string) bool {
	return utf8.ValidString(text) && !strings.ContainsRune(text, 0)
}

// ParseNumber returns 0 if text isn't a number, and the nearest int64 if it's out of range. No
// parked event or outbox message has such a number, so bad input simply matches nothing.
func ParseNumber(text string) int64 {
	number, _ := strconv.ParseInt(text, 10, 64)
	return number
}
