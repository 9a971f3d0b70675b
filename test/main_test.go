package idempotency_test

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

var (
	errPaper = errors.New("out of paper")      // the handler's fault
	errDown  = errors.New("database is down")  // the database's fault
	errSlow  = errors.New("statement timeout") // either's
)

// faultyStore is a MemStore whose steps can be made to fail.
type faultyStore struct {
	*idempotencytest.MemStore
	claim   func(ctx context.Context, c idempotency.Claim) error
	claimed func()                          // before Claim returns
	commit  func(ctx context.Context) error // instead of the commit
	delete  func(keys []idempotency.Key) error
	raw     any // what handlers get instead of a MemTx

	// rolledBack supplies the error of each rollback.
	rolledBack func() error
}

func (s *faultyStore) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	if s.claim != nil {
		if err := s.claim(ctx, c); err != nil {
			return nil, nil, err
		}
	}
	tx, record, err := s.MemStore.Claim(ctx, c)
	if s.claimed != nil {
		s.claimed()
	}
	if tx != nil {
		tx = faultyTx{tx, s}
	}
	return tx, record, err
}

func (s *faultyStore) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if s.delete != nil {
		if err := s.delete(keys); err != nil {
			return err
		}
	}
	return s.MemStore.DeleteProduced(ctx, keys)
}

func (s *faultyStore) Unpublished(ctx context.Context, subscriberID string, olderThan time.Duration, limit int) ([]idempotency.UnpublishedEvent, error) {
	if ctx.Err() != nil { // as databases do
		return nil, ctx.Err()
	}
	return s.MemStore.Unpublished(ctx, subscriberID, olderThan, limit)
}

type faultyTx struct {
	idempotency.Tx
	store *faultyStore
}

func (tx faultyTx) Commit(ctx context.Context, produced []*message.Message) error {
	if tx.store.commit != nil {
		if err := tx.store.commit(ctx); err != nil {
			_ = tx.Rollback(ctx)
			return err
		}
	}
	return tx.Tx.Commit(ctx, produced)
}

func (tx faultyTx) Rollback(ctx context.Context) error {
	err := tx.Tx.Rollback(ctx)
	if err != nil || tx.store.rolledBack == nil {
		return err
	}
	return tx.store.rolledBack()
}

func (tx faultyTx) ClaimedAt() time.Time {
	return tx.Tx.(interface{ ClaimedAt() time.Time }).ClaimedAt()
}

func (tx faultyTx) Raw() any { return cmp.Or(tx.store.raw, tx.Tx.Raw()) }

func (tx faultyTx) Fault(err error) idempotency.Fault {
	switch {
	case errors.Is(err, errDown):
		return idempotency.FaultDatabase
	case errors.Is(err, errSlow):
		return idempotency.FaultUnclear
	}
	return idempotency.FaultHandler
}

// bundle is a middleware with its store and all that it reports.
type bundle struct {
	*idempotency.Middleware
	store *faultyStore
	logs  *logtest.Log

	mu      sync.Mutex
	results []idempotency.Result
}

func setup(t *testing.T, opts ...idempotency.Option) *bundle {
	t.Helper()
	b := &bundle{store: &faultyStore{MemStore: idempotencytest.NewMemStore()}, logs: &logtest.Log{}}
	observe := func(_ context.Context, r idempotency.Result) {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.results = append(b.results, r)
	}
	var err error
	b.Middleware, err = idempotency.New(b.store, append([]idempotency.Option{idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()), idempotency.WithObservers(observe)}, opts...)...)
	require.NoError(t, err)
	return b
}

// subscriber names the subscriber of tests without a router.
var subscriber = idempotency.WithSubscriberID("shipping")

func (b *bundle) observed() []idempotency.Result {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.results)
}

func (b *bundle) outcomes() []idempotency.Outcome {
	var outcomes []idempotency.Outcome
	for _, r := range b.observed() {
		outcomes = append(outcomes, r.Outcome)
	}
	return outcomes
}

// inBubble runs a test with synctest's clock.
func inBubble(t *testing.T, name string, test func(t *testing.T)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, test)
	})
}

// wait lets time pass in a bubble.
func wait(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

// order is a message with an event ID.
func order(eventID string) *message.Message {
	msg := message.NewMessage("uuid of "+eventID, message.Payload(`{"order":1}`))
	msg.Metadata.Set(idempotency.EventIDMetadata, eventID)
	return msg
}

// label is a message that handlers return.
func label(uuid string) *message.Message { return message.NewMessage(uuid, []byte("label")) }

// createLabel writes an effect in the transaction.
var createLabel = writeThen(func(*message.Message) ([]*message.Message, error) { return nil, nil })

// writeThen writes an effect in the transaction and calls fn.
func writeThen(fn message.HandlerFunc) message.HandlerFunc {
	return idempotency.Handler(func(_ context.Context, tx *idempotencytest.MemTx, msg *message.Message) ([]*message.Message, error) {
		if err := tx.Write("label for " + msg.Metadata.Get(idempotency.EventIDMetadata)); err != nil {
			return nil, err
		}
		return fn(msg)
	})
}
