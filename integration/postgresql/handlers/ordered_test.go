package handlers

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

const (
	mergeInOrder = "process the messages in order"
	orderUntried = "not tried: event order within a batch"
)

// noteLast is a correct handler whose result depends on the order.
func noteLast(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
	return s.Exec(ctx, "update stock set note = '%s' where sku = 'A'", msgs[len(msgs)-1].Payload)
}

func TestWrongOrderedBatchesAreFound(t *testing.T) {
	t.Parallel()
	withRows := func(statement string) handlertest.BatchHandler {
		return func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
			return s.Exec(ctx, statement, handlertest.Each(msgs, "select '{sku}' as sku", " union all "))
		}
	}
	one, two := []string{"A"}, []string{"paid", "shipped"}
	var batches atomic.Int64
	for name, c := range map[string]struct {
		payloads []string
		handle   handlertest.BatchHandler
		want     []string
	}{
		"joined sum":   {one, withRows(updateFrom), []string{handlertest.CopyDiffers, "updates each row only once"}},
		"joined state": {two, withRows("update stock set note = e.sku from (%s) e"), []string{handlertest.PairDiffers, "updates each row only once"}},
		"upsert": {
			one, withRows("insert into stock (sku) %s on conflict (sku) do update set n = 0"),
			[]string{"and a copy of it failed, even though", "cannot affect row a second time"},
		},
		"first wins": {two, func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
			return noteLast(ctx, s, msgs[:1])
		}, []string{handlertest.PairDiffers, "- stock: n=100 note=shipped", "+ stock: n=100 note=paid", "keeps only the first"}},
		"greatest wins": {[]string{"placed", "paid", "shipped"}, withRows("update stock set note = (select max(sku) from (%s) e)"), []string{handlertest.PairDiffers}},
		"reversed": {one, func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) (err error) {
			for _, msg := range slices.Backward(msgs) {
				err = errors.Join(err, s.Exec(ctx, "update stock set note = '%s'", msg.UUID))
			}
			return err
		}, []string{handlertest.CopyDiffers}},
		// A real map would escape in one of 100 tests.
		"as rarely as a map": {two, func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
			if len(msgs) == 2 && !slices.Equal(msgs[0].Payload, msgs[1].Payload) && batches.Add(1)%8 == 0 {
				msgs = msgs[:1]
			}
			return noteLast(ctx, s, msgs)
		}, []string{"a batch of events 1 and 2 sometimes gave a different result than processing the same events one at a time", "ranges over a map"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			found := handlertest.Find(t, server(t), database(t).OrderedShop(c.handle), handlertest.Sold(c.payloads...)...)
			handlertest.RequireParts(t, found, append(c.want, mergeInOrder)...)
		})
	}
}

func TestCorrectOrderedBatchesPass(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		payloads []string
		handle   handlertest.BatchHandler
		logs     string
	}{
		"last wins":            {[]string{"paid", "shipped"}, noteLast, ""},
		"last wins, one event": {[]string{"paid"}, noteLast, orderUntried},
		"counter":              {[]string{"A", "B"}, handlertest.TakeGrouped, orderUntried},
		"time that only a second event writes": {[]string{"A"}, func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
			return s.Exec(ctx, "update stock set note = case when n - %d < 99 then '%d' end, n = n - %[1]d", len(msgs), time.Now().UnixNano())
		}, orderUntried},
		"Call.Once": {[]string{"A"}, func(ctx context.Context, s handlertest.Shop, msgs []*message.Message) error {
			charge := idempotency.Call[string, string]{Name: "charge", Do: func(context.Context, string, string) (string, error) { return "", nil }}
			for _, msg := range msgs {
				if _, err := charge.Once(ctx, msg.UUID, ""); err != nil {
					return err
				}
			}
			return handlertest.TakeGrouped(ctx, s, msgs)
		}, "slow: a batch of event 1 and a copy of it failed"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			log := handlertest.Log(t, server(t), database(t).OrderedShop(c.handle), handlertest.Sold(c.payloads...)...)

			if handlertest.RequireParts(t, log, c.logs); c.logs == "" {
				require.NotContains(t, log, "batch")
			}
		})
	}
}

// The upsert fails each batch, which is a finding only for an ordered handler.
func TestEachKindOfBatchHandlerKeepsItsRules(t *testing.T) {
	t.Parallel()
	const upsert, insert = "insert into stock select unnest($1::text[]), 1 on conflict (sku) do update set n = 0", "insert into label select unnest($1::text[])"
	service := func(unordered, ordered string) handlertest.Start {
		return func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			router := s.Handle(store, withSKUs(store, unordered))
			idempotency.AddOrderedBatchHandler(router, "ordered", "events", s.Broker, withSKUs(store, ordered))
			return router
		}
	}

	handlertest.RequireParts(t, handlertest.Log(t, server(t), service(upsert, insert), handlertest.Sold("A")...), "slow: ")
	handlertest.RequireParts(t, handlertest.Find(t, server(t), service(insert, upsert), handlertest.Sold("A")...), mergeInOrder)
}
