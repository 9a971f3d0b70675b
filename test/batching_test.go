package idempotency_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

// step is how long each call of a batch handler takes, so that the next events gather meanwhile.
const step = 10 * time.Millisecond

const batchFailed = "info: batch failed; its events run again in smaller ones"

// batching is a router with a batch handler, which writes the event ID of each message.
type batching struct {
	*router
	mem   *idempotencytest.MemStore
	store *batchingStore
	logs  *logtest.Log
	in    eagerSubscriber
	// then runs after the handler has written. It may be nil.
	then func(msgs []*message.Message) error

	mu      sync.Mutex
	calls   []string
	results map[string][]idempotency.Result
}

// batchingStore has hooks for the batches of a MemStore.
type batchingStore struct {
	idempotency.Store
	idempotency.CallLedger
	claimBatch func(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error)
	wrap       func(tx idempotency.Tx) idempotency.Tx
}

func (s *batchingStore) ClaimBatch(ctx context.Context, claims []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	tx, records, err := s.claimBatch(ctx, claims)
	if tx != nil && s.wrap != nil {
		tx = s.wrap(tx)
	}
	return tx, records, err
}

// hookedTx is the transaction of a batch. A nil function changes nothing.
type hookedTx struct {
	idempotency.Tx
	commit, rollback func(ctx context.Context) error
	isReadCommitted  bool
}

func (tx hookedTx) Unwrap() idempotency.Tx { return tx.Tx }
func (tx hookedTx) IsReadCommitted() bool  { return tx.isReadCommitted }

func (tx hookedTx) Commit(ctx context.Context, produced []*message.Message) error {
	if tx.commit != nil {
		return tx.commit(ctx)
	}
	return tx.Tx.Commit(ctx, produced)
}

func (tx hookedTx) Rollback(ctx context.Context) error {
	if tx.rollback != nil {
		return tx.rollback(ctx)
	}
	return tx.Tx.Rollback(ctx)
}

func newBatching(t *testing.T) *batching {
	t.Helper()
	b := &batching{router: newRouter(t), mem: idempotencytest.NewMemStore(), logs: &logtest.Log{}, in: make(eagerSubscriber), results: make(map[string][]idempotency.Result)}
	b.store = &batchingStore{Store: b.mem, CallLedger: b.mem, claimBatch: b.mem.ClaimBatch}
	return b
}

func setupBatching(t *testing.T, opts ...idempotency.Option) *batching {
	t.Helper()
	b := newBatching(t)
	b.middleware(t, b.store, opts...).Install(b.Router)
	b.add("count")
	b.start(t)
	return b
}

func (b *batching) middleware(t *testing.T, store idempotency.Store, opts ...idempotency.Option) *idempotency.Middleware {
	t.Helper()
	idem, err := idempotency.New(store, append(opts, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(b.logs.Brief()), idempotency.WithObservers(func(_ context.Context, r idempotency.Result) {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.results[r.Key.EventID] = append(b.results[r.Key.EventID], r)
	}))...)
	require.NoError(t, err)
	return idem
}

func (b *batching) add(name string) {
	idempotency.AddBatchHandler(b.Router, name, "orders", b.in, b.handle)
}

func (b *batching) handle(msgs []*message.Message) error {
	ids := eventIDs(msgs)
	b.mu.Lock()
	b.calls = append(b.calls, strings.Join(ids, " "))
	b.mu.Unlock()
	for i, msg := range msgs {
		tx, err := idempotency.TxFromContext[*idempotencytest.MemTx](msg.Context())
		if err != nil {
			return err
		}
		if err := tx.Write(ids[i]); err != nil {
			return err
		}
	}
	<-time.After(step)
	if b.then == nil {
		return nil
	}
	return b.then(msgs)
}

func eventIDs(msgs []*message.Message) []string {
	ids := make([]string, len(msgs))
	for i, msg := range msgs {
		ids[i] = msg.Metadata.Get(idempotency.EventIDMetadata)
	}
	return ids
}

// send delivers messages at the same moment, in order.
func (b *batching) send(msgs ...*message.Message) []*message.Message {
	for _, msg := range msgs {
		b.in <- msg
		synctest.Wait()
	}
	return msgs
}

// together delivers an event that runs alone, so that the messages form the next batch. It returns when all have ended.
func (b *batching) together(msgs ...*message.Message) []*message.Message {
	b.send(order("lone"))
	b.send(msgs...)
	wait(time.Minute)
	return msgs
}

func orders(eventIDs ...string) (msgs []*message.Message) {
	for _, id := range eventIDs {
		msgs = append(msgs, order(id))
	}
	return msgs
}

// called returns the event IDs of each call of the handler.
func (b *batching) called() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Clone(b.calls)
}

// attempts returns outcome and batch size of each attempt.
func (b *batching) attempts(eventID string) (attempts []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range b.results[eventID] {
		attempts = append(attempts, fmt.Sprint(r.Outcome, " in ", r.BatchSize))
	}
	return attempts
}

// ownLogs leaves out that the store of these tests lacks some interfaces.
func (b *batching) ownLogs() []string {
	return slices.DeleteFunc(b.logs.All(), func(line string) bool {
		return strings.Contains(line, "the store lacks") || strings.Contains(line, "the store's Tx doesn't implement")
	})
}

// replies returns what the broker has got for each message.
func replies(msgs []*message.Message) string {
	words := make([]string, len(msgs))
	for i, msg := range msgs {
		select {
		case <-msg.Acked():
			words[i] = "ack"
		case <-msg.Nacked():
			words[i] = "nack"
		default:
			words[i] = "none"
		}
	}
	return strings.Join(words, " ")
}

// inBatches calls fn unless an event is alone.
func inBatches(fn func(msgs []*message.Message) error) func(msgs []*message.Message) error {
	return func(msgs []*message.Message) error {
		if len(msgs) == 1 {
			return nil
		}
		return fn(msgs)
	}
}
