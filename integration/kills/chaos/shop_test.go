package chaos_test

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

const (
	instances = 3
	backlog   = 200 // of orders that are not processed

	// customers is the number of keys. Each customer places two orders in a row, which a subscriber fetches together.
	customers = 32

	// unreadable ends the payload of some orders. The service cannot read them, so they belong to the dead letters.
	unreadable = "?"
)

// lifetimes are the longest that instances live during faults. On Kafka, they get messages after some seconds.
var lifetimes = map[string]time.Duration{"kafka": 15 * time.Second, "rabbitmq": 3 * time.Second}

// shop is a service with its customers.
type shop struct {
	*killtest.Run
	service   service
	broker    killtest.Broker
	db        *pgxpool.Pool
	publisher message.Publisher
	orders    int // numbered from 0

	kills, pauses, deployments, restarts, duplicates atomic.Int64
}

func openShop(run *killtest.Run, db *pgxpool.Pool, service service) *shop {
	s := &shop{Run: run, service: service, broker: run.OwnBroker(service.Shop), db: db}
	// RabbitMQ drops what is published before there is a queue.
	for group, topics := range topics {
		subscriber := killtest.Must(brokers.Keyed[service.Shop].Subscriber(group))
		for _, topic := range topics {
			require.NoError(run, subscriber.SubscribeInitialize(service.topic(topic)))
		}
		require.NoError(run, subscriber.Close())
	}
	require.NoError(run, migrateOutboxes(run.Context(), stdlib.OpenDBFromPool(db), service.Shop))
	s.publisher = killtest.Must(brokers.Keyed[service.Shop].Publisher())
	return s
}

// order publishes orders as fast as they are processed.
func (s *shop) order(ctx context.Context, random killtest.Random) {
	<-time.After(s.Poll)
	if r, err := s.judge(ctx); err == nil && r.lost < backlog {
		for range backlog {
			s.orderOne(random)
		}
	}
}

// orderOne publishes an order. Some come twice, as new messages, and some are unreadable.
func (s *shop) orderOne(random killtest.Random) {
	eventID := strconv.Itoa(s.orders)
	payload, customer := eventID, strconv.Itoa(s.orders/2%customers)
	if s.orders%50 == 0 {
		payload += unreadable
	}
	s.orders++
	for range 1 + random.IntN(10)/9 {
		msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
		msg.Metadata.Set(idempotency.EventIDMetadata, eventID)
		msg.Metadata.Set(brokers.KeyMetadata, customer)
		msg.Metadata.Set(destination, s.service.topic(orders))
		for s.publisher.Publish(s.service.topic(orders), msg) != nil && !s.Failed() {
			<-time.After(100 * time.Millisecond)
		}
	}
}

func (s *shop) countDuplicate(string, string) { s.duplicates.Add(1) }

// runInstance ends most instances with a kill. After enough kills, an instance lives until the round ends. Otherwise a slow machine
// would have more kills, and RabbitMQ would drop messages at its limit of deliveries.
func (s *shop) runInstance(ctx context.Context, random killtest.Random, hasEnoughKills func() bool) {
	instance := s.Start(s.service, s.countDuplicate)
	random.Sleep(ctx, lifetimes[s.service.Shop])
	if hasEnoughKills() {
		<-ctx.Done()
	}
	switch random.IntN(8) {
	case 0:
		instance.Stop()
		s.deployments.Add(1)
		return
	case 1: // Others get its messages, and then it goes on.
		resume := instance.Pause()
		random.Sleep(ctx, 5*time.Second)
		resume()
		random.Sleep(ctx, time.Second)
		s.pauses.Add(1)
	}
	instance.Kill()
	s.kills.Add(1)
}

// restartBroker kills the broker and shuts it down in turns.
func (s *shop) restartBroker() {
	if s.restarts.Load()%2 == 0 {
		s.broker.Kill()
	} else {
		s.broker.Stop()
	}
	s.broker.Start()
	s.restarts.Add(1)
}

// settle lets instances work without faults until all orders are processed.
func (s *shop) settle(fleet *killtest.Fleet) {
	s.Await("the last orders on "+s.service.Shop, func() (any, bool) {
		r, err := s.judge(s.Context())
		require.NoError(s, err)
		return r, r.lost+r.unpublished+r.unbilled <= 0 || r.doubled+r.misdelivered+r.deadLettered > 0
	})
	for _, instance := range fleet.Processes {
		instance.Stop()
	}
	r, err := s.judge(s.Context())
	s.Logf("%s: %d orders, %d kills, %d pauses, %d deployments, %d restarts of the broker, %d duplicates skipped: %+v",
		s.service.Shop, s.orders, s.kills.Load(), s.pauses.Load(), s.deployments.Load(), s.restarts.Load(), s.duplicates.Load(), r)
	var doubled string
	require.NoError(s, errors.Join(err, s.db.QueryRow(s.Context(), `select coalesce(json_agg(e), '[]') from (
		select handler, order_id, array_agg(label_id) as messages from effect where shop = $1 group by 1, 2 having count(*) > 1 limit 10) e`,
		s.service.Shop).Scan(&doubled)))
	require.Zero(s, r, "a promise is broken; doubled effects: %s", doubled)
	require.Positive(s, s.duplicates.Load(), "no event was redelivered, so this proves nothing")
}

// result counts orders that break a promise, or that are not processed yet.
type result struct{ lost, doubled, misdelivered, reordered, unpublished, unbilled, deadLettered int }

// judge checks the order only for the handlers of billing, because the instances of shipping compete.
func (s *shop) judge(ctx context.Context) (r result, err error) {
	err = s.db.QueryRow(ctx, `
		select
			$2 - count(*) filter (where created + dead > 0),
			count(*) filter (where greatest(created, noted, dead, label_ids) > 1 or billing_effects > billing_handlers),
			count(*) filter (where is_misdelivered),
			count(*) filter (where is_late),
			count(*) filter (where created <> noted),
			$2 - count(*) filter (where billing_handlers = 3),
			count(*) filter (where dead > 0 and order_id % 50 <> 0)
		from (
			select order_id,
				count(*) filter (where handler = 'create-label') as created,
				count(*) filter (where handler = 'note-label') as noted,
				count(*) filter (where handler = 'note-dead-letter') as dead,
				count(distinct label_id) filter (where handler like '%-label') as label_ids,
				count(*) filter (where handler like '%-invoice') as billing_effects,
				count(distinct handler) filter (where handler like '%-invoice') as billing_handlers,
				bool_or(is_misdelivered) as is_misdelivered,
				bool_or(order_id < newest and handler like '%-invoice') as is_late
			from (
				select *, max(order_id) over (partition by handler, order_id / 2 % $3 order by position) as newest
				from effect where shop = $1
			) e group by order_id
		) o`, s.service.Shop, s.orders, customers).Scan(&r.lost, &r.doubled, &r.misdelivered, &r.reordered, &r.unpublished, &r.unbilled, &r.deadLettered)
	return r, err
}
