package idempotency_test

import (
	"context"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// retryHooks marks a message as the retry of a parked event. Package parking would need a database.
type retryHooks struct{ parked.Hooks }

func (retryHooks) Begin(*message.Message) bool                         { return true }
func (retryHooks) AwaitPermit(context.Context, string) (func(), error) { return func() {}, nil }
func (retryHooks) Identify(context.Context, string, []byte) error      { return nil }
func (retryHooks) Gate() *parked.Gate                                  { return &parked.Gate{IsChecked: true} }
func (retryHooks) NotPublished(error)                                  {}
func (retryHooks) End(bool)                                            {}

func (retryHooks) Retry() *parked.Leased {
	return &parked.Leased{SubscriberID: "shipping"}
}

type (
	parkingStore struct {
		*faultyStore
		table emptyTable
	}
	emptyTable struct {
		parked.Table
		err error
	}
)

func (s parkingStore) ParkingTable() parked.Table { return s.table }
func (t emptyTable) Names(context.Context) ([]parked.Name, error) {
	return []parked.Name{{Name: "shipping", HasClaims: true}}, t.err
}

func TestParkedRetryDoesNotShowThatTheBrokerWorks(t *testing.T) {
	t.Parallel()
	for name, table := range map[string]emptyTable{"Readable": {}, "Unreadable": {err: errPaper}} {
		inBubble(t, name, func(t *testing.T) {
			b, r := setup(t), newRouter(t)
			idem, err := idempotency.New(parkingStore{b.store, table}, idempotency.WithSubscriberID("shipping"), idempotency.WithRetention(24*time.Hour))
			require.NoError(t, err)
			r.addConsumer("shipping", "orders", createLabel)
			idem.Install(r.Router)
			r.start(t)
			r.publish(t, "orders", order("unacked"))
			wait(48 * time.Hour)
			retry := order("parked")
			retry.SetContext(context.WithValue(t.Context(), parked.HooksKey{}, retryHooks{}))

			_, err = idem.Middleware(createLabel)(retry)
			wait(24 * time.Hour)

			require.NoError(t, err)
			require.Len(t, b.store.Effects(), 2)
			record, err := b.store.Lookup(t.Context(), idempotency.Key{SubscriberID: "shipping", EventID: "unacked"})
			require.NoError(t, err)
			require.NotNil(t, record)
		})
	}
}
