package idempotency_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// shopError's methods panic on a nil pointer, and Error does without a cause too.
type shopError struct{ cause error }

func (e *shopError) Error() string { return "shop: " + e.cause.Error() }
func (e *shopError) Unwrap() error { return e.cause }

// outageError is meant to be used as a nil pointer.
type outageError struct{}

func (*outageError) Error() string        { return "closed for lunch" }
func (*outageError) Is(target error) bool { return target == idempotency.ErrUnavailable }

func TestErrorWhoseMethodsPanic(t *testing.T) {
	t.Parallel()
	var nilPointer *shopError

	for name, test := range map[string]struct {
		err  error
		want string
	}{
		"NilPointer": {nilPointer, "a nil *idempotency_test.shopError was returned as an error"},
		"Wrapped":    {fmt.Errorf("ship: %w", nilPointer), "a nil *idempotency_test.shopError was returned as an error (ship: <nil>)"},
		"Joined":     {errors.Join(errPaper, nilPointer), "a nil *idempotency_test.shopError"},
		"Permanent":  {idempotency.Permanent(nilPointer), "a nil *idempotency_test.shopError"},
		"NoCause":    {&shopError{}, "a method of the error type *idempotency_test.shopError panics"},
	} {
		inBubble(t, name+"/FailsTheEvent", func(t *testing.T) {
			b := setup(t, subscriber)

			_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
				return nil, test.err
			}))(order("1"))

			require.ErrorContains(t, err, test.want)
			require.Empty(t, b.store.Effects())
		})

		inBubble(t, name+"/FailsOneEventOfABatch", func(t *testing.T) {
			b := newBatching(t)
			dead, poison := poisonQueue(t)
			b.AddMiddleware(poison)
			b.middleware(t, b.store).Install(b.Router)
			b.add("count")
			b.then = func(msgs []*message.Message) error {
				if slices.Contains(eventIDs(msgs), "3") {
					return test.err
				}
				return nil
			}
			b.start(t)

			b.together(order("1"), order("2"), order("3"), order("4"))
			wait(time.Minute)

			require.Equal(t, []string{"uuid of 3"}, dead.uuids())
			require.ElementsMatch(t, []string{"lone", "1", "2", "4"}, b.mem.Effects())
		})

		inBubble(t, name+"/OfACallbackIsLogged", func(t *testing.T) {
			b := setup(t, subscriber)

			_, err := b.Middleware.Middleware(writeThen(func(msg *message.Message) ([]*message.Message, error) {
				return nil, idempotency.AfterCommit(msg.Context(), func(context.Context) error { return test.err })
			}))(order("1"))

			require.NoError(t, err)
			require.Len(t, b.store.Effects(), 1)
		})

		inBubble(t, name+"/OfAPublisherIsRetried", func(t *testing.T) {
			b, r := setup(t), newRouter(t)
			recovery := time.Now().Add(time.Minute)
			labels := &topic{publish: func(*message.Message) error {
				if time.Now().Before(recovery) {
					return test.err
				}
				return nil
			}}
			b.Install(r.Router)
			r.AddHandler("create-label", "orders", r.channel, "labels", labels, returning(label("1")))
			r.start(t)

			r.publish(t, "orders", order("1"))
			wait(2 * time.Minute)

			require.Equal(t, []string{"1"}, labels.uuids())
			require.Equal(t, []idempotency.Outcome{idempotency.Processed}, b.outcomes())
		})
	}

	inBubble(t, "UnlikeANilPointerThatWorks", func(t *testing.T) {
		b, runs := setup(t, subscriber, idempotency.WithRetries(0)), 0

		_, err := b.Middleware.Middleware(writeThen(func(*message.Message) ([]*message.Message, error) {
			if runs++; runs == 1 {
				return nil, (*outageError)(nil)
			}
			return nil, nil
		}))(order("1"))

		require.NoError(t, err)
		require.Len(t, b.store.Effects(), 1)
	})
}
