package adoption_test

import (
	"context"
	"errors"
	"sync"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// These are the forms of the service.
const (
	before = "before the library"
	bare   = "bare Install"
	guided = "after the guide"
)

// shop has the habits that rely on an early commit. The payload of each message is an ID.
type shop struct {
	*rig
	db        postgres.Pool
	publisher message.Publisher
	// served is the throttle of the top-ups.
	served sync.Map
}

// runShop has all the wiring in which the forms differ.
//
//nolint:contextcheck // Handlers take their context from the message.
func runShop(ctx context.Context, r *rig, pool *pgxpool.Pool, router *message.Router) error {
	s := &shop{rig: r, db: pool, publisher: r.broker}
	switch r.Form {
	case bare:
		store := killtest.Must(postgres.Open(ctx, pool))
		killtest.Must(idempotency.New(store, idempotency.WithSubscriberPrefix(""))).Install(router)
		s.db = store.DB()
	case guided:
		store := killtest.Must(postgres.Open(ctx, pool))
		// The handler that marks a row before its email is left out.
		killtest.Must(idempotency.New(store, idempotency.WithSubscriberPrefix("shop."))).Install(router, "order", "ship", "review", "top-up")
		publisher := killtest.Must(outbox.OpenPublisher(ctx, stdlib.OpenDBFromPool(pool), r.broker))
		publisher.Start(ctx, router)
		defer func() { _ = publisher.Shutdown() }()
		s.db, s.publisher = store.DB(), publisher
	}
	for name, handle := range map[string]func(context.Context, string) error{
		"order": s.order, "ship": s.ship, "review": s.review, "top-up": s.topUp, "email": s.email,
	} {
		router.AddConsumerHandler(name, r.queue(name), r.subscriber, func(msg *message.Message) error { return handle(msg.Context(), string(msg.Payload)) })
	}
	go r.sendEvents(ctx, router, s.order)
	return router.Run(ctx)
}

const insertEffect = "insert into effect values ($1, $2)"

// order commits, and then publishes the ID. It serves both events and HTTP requests.
func (s *shop) order(ctx context.Context, id string) error {
	if err := pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error { return dbtest.ErrorOf(tx.Exec(ctx, insertEffect, "order", id)) }); err != nil {
		return err
	}
	s.reach("before its publish", id)
	if err := s.publisher.Publish(s.queue("ship"), message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(id))); err != nil {
		return err
	}
	// This wait stands for slow work, so that the consumer always wins its race with the commit.
	s.drain("ship")
	s.reach("after its publish", id)
	return nil
}

// ship loads the order, and ignores an ID that it does not find.
func (s *shop) ship(ctx context.Context, id string) error {
	return dbtest.ErrorOf(s.db.Exec(ctx, "insert into effect select 'shipment', id from effect where kind = 'order' and id = $1 limit 1", id))
}

// review goes on in a goroutine. After the guide, it waits for that.
func (s *shop) review(ctx context.Context, id string) error {
	result := make(chan error, 1)
	s.background.Go(func() {
		if s.Form != guided {
			// This wait stands for slow work, so that the goroutine always loses its race with the ack.
			s.drain("review")
		}
		s.reach("in its goroutine", id)
		result <- dbtest.ErrorOf(s.db.Exec(context.WithoutCancel(ctx), insertEffect, "review", id))
	})
	if s.Form == guided {
		return <-result
	}
	return nil
}

// topUp has a throttle in memory. After the guide, it sets that in AfterCommit.
func (s *shop) topUp(ctx context.Context, id string) error {
	if _, wasServed := s.served.Load(id); wasServed {
		return nil
	}
	var session int
	if err := s.db.QueryRow(ctx, insertEffect+" returning pg_backend_pid()", "top-up", id).Scan(&session); err != nil {
		return err
	}
	s.mayCut(ctx, session, id)
	throttle := func(context.Context) error { s.served.Store(id, true); return nil }
	if s.Form == guided {
		if err := idempotency.AfterCommit(ctx, throttle); !errors.Is(err, idempotency.ErrNoTx) {
			return err
		}
	}
	return throttle(ctx)
}

// email marks a row, and sends only if that mark is new.
func (s *shop) email(ctx context.Context, id string) error {
	if marked, err := s.db.Exec(ctx, "insert into mark values ($1) on conflict do nothing", id); err != nil || marked.RowsAffected() == 0 {
		return err
	}
	s.reach("after its mark", id)
	// The real pool stands for the mail server, because no rollback reaches it.
	err := dbtest.ErrorOf(s.pool.Exec(ctx, insertEffect, "email", id))
	s.reach("after its sending", id)
	return err
}
