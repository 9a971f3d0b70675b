package idempotency_test

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// A logging decorator that ignores ErrCallPending must see every failure, and nothing else.
func TestErrCallPending(t *testing.T) {
	t.Parallel()
	capture := func(ctx context.Context, s *shop, key, paymentID string) error {
		_, err := s.capture.Once(ctx, key, payment{paymentID})
		return err
	}

	for name, test := range map[string]struct {
		handle func(ctx context.Context, s *shop) error
		// failure is empty for a healthy event.
		failure string
	}{
		"OneCall": {
			handle: func(ctx context.Context, s *shop) error { return capture(ctx, s, "P-1", "P-1") },
		},
		"SecondCallOfARun": {
			handle: func(ctx context.Context, s *shop) error {
				_ = capture(ctx, s, "P-1", "P-1")
				return capture(ctx, s, "P-2", "P-2")
			},
		},
		"RandomKey": {
			handle:  func(ctx context.Context, s *shop) error { return capture(ctx, s, rand.Text(), "P-1") },
			failure: "a new operation key",
		},
		"RandomRequest": {
			handle:  func(ctx context.Context, s *shop) error { return capture(ctx, s, "P-1", rand.Text()) },
			failure: "request",
		},
		"AfterMarkRollback": {
			handle: func(ctx context.Context, s *shop) error {
				return errors.Join(idempotency.MarkRollback(ctx, errPaper), capture(ctx, s, "P-1", "P-1"))
			},
			failure: "already failed",
		},
	} {
		inBubble(t, name, func(t *testing.T) {
			s := openShop(t)
			var logged error

			_, err := s.Middleware.Middleware(func(msg *message.Message) ([]*message.Message, error) {
				err := test.handle(msg.Context(), s)
				if !errors.Is(err, idempotency.ErrCallPending) {
					logged = errors.Join(logged, err)
				}
				return nil, err
			})(order("1"))

			require.NotErrorIs(t, err, idempotency.ErrCallPending)
			if test.failure == "" {
				require.NoError(t, errors.Join(err, logged))
				return
			}
			require.ErrorContains(t, logged, test.failure)
			require.ErrorContains(t, err, test.failure)
		})
	}
}
