package main

import (
	"context"
	"errors"
	"expvar"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
)

const (
	instances = 3
	backlog   = 200         // of orders that are not processed
	interval  = time.Second // between looks at the database

	// customers is the number of keys. Each customer places two orders in a row, which a subscriber fetches together.
	customers = 32

	// patience is for an event that the broker has dropped. Its messages are published after 16 minutes.
	patience = 20 * time.Minute

	// unreadable ends the payload of some orders. The service cannot read them, so they belong to the dead letters.
	unreadable = "?"
)

// lifetimes are the longest that instances live during faults. On Kafka, they get messages after some seconds.
var lifetimes = map[string]time.Duration{"kafka": 15 * time.Second, "rabbitmq": 3 * time.Second}

// shop is a service with its customers.
type shop struct {
	name      string // of the broker
	db        *pgxpool.Pool
	log       *os.File // of the instances
	faults    *expvar.Map
	publisher message.Publisher
	orders    int // numbered from 0

	kills, pauses, deployments atomic.Int64
	duplicates                 counter
}

// counter counts the bytes that services print.
type counter struct{ atomic.Int64 }

func (c *counter) Write(data []byte) (int, error) {
	c.Add(int64(len(data)))
	return len(data), nil
}

func openShop(ctx context.Context, db *pgxpool.Pool, log *os.File, faults *expvar.Map, name string) (*shop, error) {
	// RabbitMQ drops what is published before there is a queue.
	for group, topics := range topics {
		subscriber, err := brokers.Keyed[name].Subscriber(group)
		if err != nil {
			return nil, err
		}
		for _, topic := range topics {
			err = errors.Join(err, subscriber.SubscribeInitialize(topic))
		}
		if err = errors.Join(err, subscriber.Close()); err != nil {
			return nil, err
		}
	}
	if err := migrateOutboxes(ctx, stdlib.OpenDBFromPool(db), name); err != nil {
		return nil, err
	}
	publisher, err := brokers.Keyed[name].Publisher()
	return &shop{name: name, db: db, log: log, faults: faults, publisher: publisher}, err
}

// order publishes orders until the faults are over, as fast as they are processed.
func (s *shop) order(ctx context.Context, over <-chan struct{}) {
	for ctx.Err() == nil {
		select {
		case <-over:
			return
		case <-time.After(interval):
		}
		if r, err := s.judge(ctx); err == nil && r.lost < backlog {
			for range backlog {
				s.orderOne(ctx)
			}
		}
	}
}

// orderOne publishes an order. Some come twice, as new messages, and some are unreadable.
func (s *shop) orderOne(ctx context.Context) {
	eventID := strconv.Itoa(s.orders)
	payload, customer := eventID, strconv.Itoa(s.orders/2%customers)
	if s.orders%50 == 0 {
		payload += unreadable
	}
	s.orders++
	for range 1 + rand.N(10)/9 {
		msg := message.NewMessage(watermill.NewUUID(), []byte(payload))
		msg.Metadata.Set(idempotency.EventIDMetadata, eventID)
		msg.Metadata.Set(brokers.KeyMetadata, customer)
		msg.Metadata.Set(destination, orders)
		for s.publisher.Publish(orders, msg) != nil && ctx.Err() == nil {
			time.Sleep(100 * time.Millisecond)
		}
	}
}

// start starts an instance.
func (s *shop) start() (*exec.Cmd, error) {
	instance := exec.Command(os.Args[0], "-service", s.name)
	instance.Stdout, instance.Stderr = &s.duplicates, s.log
	return instance, instance.Start()
}

// stop ends an instance as a deployment does. It repeats SIGTERM, because a service that is starting again may miss it.
func stop(instance *exec.Cmd) error {
	stopped := make(chan struct{})
	defer close(stopped)
	go func() {
		for range 60 {
			_ = instance.Process.Signal(syscall.SIGTERM)
			select {
			case <-stopped:
				return
			case <-time.After(time.Second):
			}
		}
		_ = instance.Process.Signal(syscall.SIGQUIT) // prints its goroutines
	}()
	err := instance.Wait()
	if instance.ProcessState.ExitCode() <= 0 { // SIGTERM ends a process that is still starting
		return nil
	}
	return fmt.Errorf("an instance did not stop: %w", err)
}

// disturb runs one instance after the other and kills most of them.
func (s *shop) disturb(ctx context.Context) error {
	for ctx.Err() == nil {
		instance, err := s.start()
		if err != nil {
			return err
		}
		time.Sleep(rand.N(lifetimes[s.name]))
		switch rand.N(8) {
		case 0:
			if err := stop(instance); err != nil {
				return err
			}
			s.deployments.Add(1)
			continue
		case 1: // others get its messages, and then it goes on
			_ = instance.Process.Signal(syscall.SIGSTOP)
			time.Sleep(rand.N(5 * time.Second))
			_ = instance.Process.Signal(syscall.SIGCONT)
			time.Sleep(rand.N(time.Second))
			s.pauses.Add(1)
		}
		_ = instance.Process.Kill()
		_ = instance.Wait()
		s.kills.Add(1)
	}
	return nil
}

func (s *shop) restartBroker(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(rand.N(time.Minute)):
		}
		stop := []string{s.name}
		if rand.N(2) == 0 {
			stop = []string{"--kill", s.name}
		}
		for _, script := range []*exec.Cmd{exec.Command("services/stop.sh", stop...), exec.Command("services/start.sh", s.name)} {
			if output, err := script.CombinedOutput(); err != nil {
				return fmt.Errorf("%v: %w\n%s", script, err, output)
			}
		}
		s.faults.Add("restarts of "+s.name, 1)
	}
}

// settle runs instances without faults until all orders are processed.
func (s *shop) settle(ctx context.Context) error {
	if r, err := s.judge(ctx); err == nil {
		fmt.Printf("%-8s  %5d orders were billed before the faults ended\n", s.name, s.orders-r.unbilled)
	}
	var running []*exec.Cmd
	for range instances {
		instance, err := s.start()
		if err != nil {
			return err
		}
		running = append(running, instance)
	}
	deadline := time.Now().Add(patience)
	r, err := s.judge(ctx)
	for err == nil && r.lost+r.unpublished+r.unbilled > 0 && r.doubled+r.misdelivered+r.deadLettered == 0 && time.Now().Before(deadline) {
		time.Sleep(interval)
		r, err = s.judge(ctx)
	}
	for _, instance := range running {
		err = errors.Join(err, stop(instance))
	}
	if err != nil {
		return err
	}
	duplicates := s.duplicates.Load()
	fmt.Printf("%-8s  %5d orders, %3d kills, %3d pauses, %3d deployments, %4d duplicates skipped: "+
		"%d lost, %d doubled, %d misdelivered, %d out of order, %d labels unpublished, %d invoices lost, %d healthy orders dead-lettered\n",
		s.name, s.orders, s.kills.Load(), s.pauses.Load(), s.deployments.Load(), duplicates,
		r.lost, r.doubled, r.misdelivered, r.reordered, r.unpublished, r.unbilled, r.deadLettered)
	if r != (result{}) {
		var doubled string
		err := s.db.QueryRow(ctx, `select coalesce(json_agg(e), '[]') from (select handler, order_id, array_agg(label_id) as messages
			from effect where shop = $1 group by 1, 2 having count(*) > 1 limit 10) e`, s.name).Scan(&doubled)
		return errors.Join(fmt.Errorf("a promise is broken; doubled effects: %s", doubled), err)
	}
	if duplicates == 0 {
		return errors.New("no event was redelivered, so this proves nothing")
	}
	return nil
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
		) o`, s.name, s.orders, customers).Scan(&r.lost, &r.doubled, &r.misdelivered, &r.reordered, &r.unpublished, &r.unbilled, &r.deadLettered)
	return r, err
}
