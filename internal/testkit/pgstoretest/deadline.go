package pgstoretest

import (
	"context"
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// untilDeadline returns the error of do, whose deadline passes once it is under way. On a slow machine, a real deadline could pass
// before the statement is sent, which leaves the connection open.
func untilDeadline(t *testing.T, isUnderWay func() bool, do func(ctx context.Context) error) error {
	t.Helper()
	ctx, expire := context.WithCancel(t.Context())
	defer expire()
	result := make(chan error, 1)
	go func() { result <- do(deadline{ctx}) }() //nolint:contextcheck // It wraps the context of the test.
	await.True(t, isUnderWay)
	expire()
	return await.Receive(t, result)
}

// deadline reports its cancellation as a deadline that has passed.
type deadline struct {
	context.Context
}

func (d deadline) Err() error {
	if d.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// Value hides the parent, whose own error derived contexts would otherwise take.
func (deadline) Value(any) any { return nil }
