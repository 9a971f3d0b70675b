package handlers

import (
	"context"
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

// further are mistakes that were written down before the kit saw them.
var further = []struct {
	name  string
	start handlertest.Start
}{
	{"audit log through the pool, errors ignored", onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_, _ = pool.Exec(ctx, `insert into shipment (order_id, ref) values ($1, 'audit')`, handlertest.OrderID(msg))
			return createLabel(ctx, tx, msg)
		}
	})},
	{"store.DB() without the message's context", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		return s.Handle(store, func(msg *message.Message) error {
			_, err := store.DB().Exec(context.Background(), insertLabel, handlertest.OrderID(msg))
			return err
		})
	}},
	{"cache that is filled before the commit", onPGX(func(*idempotencytest.Service, *pgxpool.Pool) handler {
		customers := make(map[string]int64)
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			id, ok := customers[handlertest.OrderID(msg)]
			if !ok {
				if err := tx.QueryRow(ctx, `insert into shipment (order_id) values ($1) returning id`, handlertest.OrderID(msg)).Scan(&id); err != nil {
					return err
				}
				customers[handlertest.OrderID(msg)] = id
			}
			_, err := tx.Exec(ctx, `insert into parcel (shipment_id, n) values ($1, 1)`, id)
			return err
		}
	})},
	{"produced message with a payload from memory", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		sent := 0
		return s.Handle(store, idempotency.Handler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
			if sent++; sent > 1 {
				return nil, createLabel(ctx, tx, msg) // "sent already"
			}
			return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, createLabel(ctx, tx, msg)
		}))
	}},
	{"retry loop of its own around a failed statement", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		for range 3 {
			if createLabel(ctx, tx, msg) == nil {
				break
			}
		}
		return nil
	})},
	{"next number by max() + 1", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		var next int
		if err := tx.QueryRow(ctx, `select coalesce(max(number), 0) + 1 from shipment`).Scan(&next); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, `insert into shipment (order_id, number) values ($1, $2)`, handlertest.OrderID(msg), next)
		return err
	})},
	{"webhook in a deferred function", onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			defer s.Effect("", "webhook for "+handlertest.OrderID(msg)) // also after an error
			return createLabel(ctx, tx, msg)
		}
	})},
	{"parallel writes, one of them through the pool", onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			done := make(chan error, 1)
			go func() {
				_, err := pool.Exec(ctx, handlertest.TakeStock)
				done <- err
			}()
			return errors.Join(createLabel(ctx, tx, msg), <-done)
		}
	})},
	{"random choice", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		for range 1 + rand.IntN(1000) {
			if err := createLabel(ctx, tx, msg); err != nil {
				return err
			}
		}
		return nil
	})},
	{"work queue in memory", onPGX(func(s *idempotencytest.Service, pool *pgxpool.Pool) handler {
		jobs := make(chan string, 100)
		go func() {
			for id := range jobs {
				_, _ = pool.Exec(context.Background(), `insert into label values ($1, 'printed')`, id)
			}
		}()
		s.Cleanup(func() { close(jobs) })
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if err := createLabel(ctx, tx, msg); err != nil {
				return err
			}
			jobs <- handlertest.OrderID(msg)
			return nil
		}
	})},
}

func TestFurtherHandlers(t *testing.T) {
	t.Parallel()
	for _, h := range further {
		t.Run(h.name, func(t *testing.T) {
			t.Parallel()

			finding := handlertest.Find(t, server(t), h.start, handlertest.OrderPlaced("O-104"))

			t.Log(finding)
			require.NotEmpty(t, finding)
		})
	}
}
