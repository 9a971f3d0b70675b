package handlers

import (
	"context"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

// TestCalls charges a card at a provider that takes no idempotency keys.
func TestCalls(t *testing.T) {
	t.Parallel()
	type charge = func(ctx context.Context, order string) (receipt string, err error)
	for _, h := range []struct {
		name      string
		finds     []string
		newCharge func(provider charge) charge
	}{
		{"with Once", nil, func(provider charge) charge {
			call := newCall(provider)
			return func(ctx context.Context, order string) (string, error) { return call.Once(ctx, order, order) }
		}},
		{
			"without Once",
			[]string{`the recorded effects were ["charge of O-104" "charge of O-104"] instead of ["charge of O-104"]`, "make the call with Call.Once"},
			func(provider charge) charge { return provider },
		},
		// On a slow machine, Run's timeout expires before the middleware gives up on the handler. Either finding blames the key.
		{"with Once and a random key", []string{handlertest.NotProcessed, "operation key"}, func(provider charge) charge {
			call := newCall(provider)
			return func(ctx context.Context, order string) (string, error) {
				return call.Once(ctx, watermill.NewUUID(), order)
			}
		}},
	} {
		t.Run(h.name, func(t *testing.T) {
			t.Parallel()

			finding := handlertest.Find(t, server(t), func(s *idempotencytest.Service) *message.Router {
				charge := h.newCharge(func(_ context.Context, order string) (string, error) {
					s.Effect("", "charge of "+order)
					return "receipt for " + order, nil
				})
				_, store := open(s)
				return s.Handle(store, idempotency.ConsumerHandler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
					if _, err := tx.Exec(ctx, handlertest.TakeStock); err != nil {
						return err
					}
					receipt, err := charge(ctx, handlertest.OrderID(msg))
					if err != nil {
						return err
					}
					_, err = tx.Exec(ctx, `insert into label values ($1, $2)`, handlertest.OrderID(msg), receipt)
					return err
				}))
			}, handlertest.OrderPlaced("O-104"))

			handlertest.RequireParts(t, finding, h.finds...)
			if strings.Contains(finding, handlertest.NotProcessed) {
				require.Regexp(t, `payment\.capture|didn't finish within`, finding, "only a timeout may leave out the call's name")
			}
		})
	}
}

func newCall(provider func(ctx context.Context, order string) (string, error)) idempotency.Call[string, string] {
	return idempotency.Call[string, string]{
		Name: "payment.capture",
		Do:   func(ctx context.Context, _, order string) (string, error) { return provider(ctx, order) },
	}
}
