package replay_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/brokers"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/kafkamessage"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/replay"
)

const schema = `
	create table customer (id int primary key, cents bigint not null);
	create table label (id bigint generated always as identity primary key, event_id text not null, customer int, cents int, balance bigint);
	create table item (label_id bigint not null references label on delete cascade, event_id text not null, sku text);
	create table last_order (customer int primary key, number int);
	create table printed (number int);
	create table refund (number int, has_label bool);

	create table orders (number int primary key, cents int, status text, event_id text);
	create table payment (number int references orders, event_id text)`

// service is a user's program. It has one of two sets of handlers:
//
//	shipping: orders ─▶ label ─▶ labels ─▶ print      cancellations ─▶ refund
//	shop:     orders ─▶ place ─▶ payments ─▶ pay
//	                          ─▶ deadlines, an hour later ─▶ expire
type service struct {
	Brokers  []string
	Database string

	// Prefix starts every subscriber ID and topic.
	Prefix string

	IsShop, HasPause bool

	// HasDeadLetters puts a PoisonQueue in the place of parking.
	HasDeadLetters bool

	// IsBad stands for the release that takes cents for dollars.
	IsBad bool

	// Args is the command line.
	Args []string

	// Trap is where the process waits for a kill, once it gets to the order with the number TrapAt.
	Trap   trap
	TrapAt int
}

type trap int

const (
	noTrap trap = iota
	inUnmarshaler
	inHandler
)

// order is the payload of every message.
type order struct {
	Number, Customer, Cents int

	// IsPoison fails the event, but only in the live service, so that it shows if a replay runs it.
	IsPoison bool

	// Run differs each time a handler runs. That tells a repeated message from a redelivered one.
	Run string
}

// Serve implements [killtest.Service].
func (s service) Serve(ctx context.Context, _ killtest.Random) error {
	err := s.main(ctx, reporter{})
	if len(s.Args) > 0 {
		killtest.Report("ended", strconv.Quote(fmt.Sprint(err)))
		<-ctx.Done()
	}
	return err
}

// reporter passes on each write at once, since a prompt doesn't end its line.
type reporter struct{}

func (reporter) Write(text []byte) (int, error) {
	killtest.Report("printed", strconv.Quote(string(text)))
	return len(text), nil
}

func (s service) main(ctx context.Context, stdout io.Writer) error {
	pool := killtest.Must(pgxpool.New(ctx, s.Database))
	defer pool.Close()
	store := killtest.Must(postgres.Open(ctx, pool))

	options := []idempotency.Option{idempotency.WithSubscriberPrefix(s.Prefix), idempotency.WithOrderingKey(brokers.KeyMetadata)}
	if s.HasPause {
		options = append(options, idempotency.WithPause())
	}
	idem := killtest.Must(idempotency.New(store, options...))

	broker, sub, err := kafkamessage.NewPubSub(kafkamessage.Config{Brokers: s.Brokers, Marshaler: marshaler{service: s}})
	if err != nil {
		return err
	}
	publisher := killtest.Must(outbox.Open(ctx, idem, broker, outbox.WithDelays()))
	defer func() { _ = publisher.Shutdown() }()

	router := message.NewDefaultRouter(watermill.NopLogger{})
	if s.HasDeadLetters {
		router.AddMiddleware(killtest.Must(middleware.PoisonQueue(broker, s.Prefix+"dead")))
	} else {
		sub = parking.Wrap(sub)
	}
	idem.Install(router)

	h := handlers{service: s, db: store.DB(), outbox: publisher}
	if s.IsShop {
		router.AddConsumerHandler("place", s.Prefix+"orders", sub, h.place)
		router.AddConsumerHandler("pay", s.Prefix+"payments", sub, h.pay)
		router.AddConsumerHandler("expire", s.Prefix+"deadlines", sub, h.expire)
	} else {
		router.AddHandler("label", s.Prefix+"orders", sub, s.Prefix+"labels", broker, h.label)
		router.AddConsumerHandler("print", s.Prefix+"labels", sub, h.print)
		router.AddConsumerHandler("refund", s.Prefix+"cancellations", sub, h.refund)
	}

	if len(s.Args) > 0 && s.Args[0] == "replay" {
		return replay.Run(ctx, router, s.Args[1:], os.Stdin, stdout)
	}
	return router.Run(ctx)
}

func (s service) mayHang(at trap, o order) {
	if s.Trap == at && s.TrapAt == o.Number {
		killtest.Report("trapped", "")
		select {}
	}
}

type marshaler struct {
	kafka.DefaultMarshaler
	service service
}

func (m marshaler) Unmarshal(record *sarama.ConsumerMessage) (*message.Message, error) {
	m.service.mayHang(inUnmarshaler, decode(record.Value))
	return m.DefaultMarshaler.Unmarshal(record)
}

func decode(payload []byte) order {
	o := new(order)
	return *killtest.Must(o, json.Unmarshal(payload, o))
}

// charge goes to a provider that doesn't recognize a repeated request.
var charge = idempotency.Call[int, bool]{Name: "charge", Do: func(_ context.Context, _ string, number int) (bool, error) {
	killtest.Report("charged", strconv.Itoa(number))
	return true, nil
}}

type handlers struct {
	service

	db     postgres.Pool
	outbox message.Publisher
}

// label keeps a balance that depends on the order of a customer's events. It publishes in both ways.
func (h handlers) label(msg *message.Message) ([]*message.Message, error) {
	ctx, o := msg.Context(), decode(msg.Payload)
	if o.IsPoison && !replay.IsRunning(ctx) {
		return nil, idempotency.Permanent(errors.New("poison"))
	}
	if o.Number%5 == 0 {
		if _, err := charge.Once(ctx, strconv.Itoa(o.Number), o.Number); err != nil {
			return nil, err
		}
	}

	_, err := h.db.Exec(ctx, `with
		c as (insert into customer values ($2, $3::int) on conflict (id) do update set cents = customer.cents + $3::int returning cents),
		l as (insert into label (event_id, customer, cents, balance) select $1, $2, $3::int, cents from c returning id),
		o as (insert into last_order values ($2, $4) on conflict (customer) do update set number = $4)
		insert into item select id, $1, 'box' from l`, eventID(msg), o.Customer, h.cents(o), o.Number)
	if err != nil {
		return nil, err
	}
	h.mayHang(inHandler, o)

	if o.Number%2 == 0 {
		return nil, h.outbox.Publish(h.Prefix+"labels", outgoing(ctx, o))
	}
	return []*message.Message{outgoing(ctx, o)}, nil
}

func (h handlers) print(msg *message.Message) error {
	return h.execute(msg, `insert into printed values ($1)`)
}

// refund would go wrong if it ran while its order's label is undone.
func (h handlers) refund(msg *message.Message) error {
	return h.execute(msg, `insert into refund select $1::int, exists (select from label where event_id = 'order/' || $1::int)`)
}

// place leaves the status of an existing order alone, which makes it safe to run again.
func (h handlers) place(msg *message.Message) error {
	ctx, o := msg.Context(), decode(msg.Payload)
	_, err := h.db.Exec(ctx, `insert into orders values ($1, $2, 'unpaid', $3) on conflict (number) do update set cents = $2`,
		o.Number, h.cents(o), eventID(msg))
	if err != nil {
		return err
	}
	h.mayHang(inHandler, o)

	deadline := outgoing(ctx, o)
	delay.Message(deadline, delay.For(time.Hour))
	return errors.Join(h.outbox.Publish(h.Prefix+"payments", outgoing(ctx, o)), h.outbox.Publish(h.Prefix+"deadlines", deadline))
}

// pay leaves every fifth order unpaid.
func (h handlers) pay(msg *message.Message) error {
	ctx, o := msg.Context(), decode(msg.Payload)
	if o.Number%5 == 0 {
		return nil
	}
	if _, err := charge.Once(ctx, strconv.Itoa(o.Number), o.Number); err != nil {
		return err
	}

	_, err := h.db.Exec(ctx, `with p as (insert into payment values ($1, $2))
		update orders set status = 'paid' where number = $1 and status = 'unpaid'`, o.Number, eventID(msg))
	return err
}

func (h handlers) expire(msg *message.Message) error {
	return h.execute(msg, `update orders set status = 'canceled' where number = $1 and status = 'unpaid'`)
}

func (h handlers) cents(o order) int {
	if h.IsBad {
		return 100 * o.Cents
	}
	return o.Cents
}

// execute runs a statement with the order's number in $1.
func (h handlers) execute(msg *message.Message, statement string) error {
	_, err := h.db.Exec(msg.Context(), statement, decode(msg.Payload).Number)
	return err
}

func eventID(msg *message.Message) string {
	return msg.Metadata.Get(idempotency.EventIDMetadata)
}

// outgoing returns a message without a stable ID, so its consumer would apply a repeated one.
func outgoing(ctx context.Context, o order) *message.Message {
	o.Run = watermill.NewUUID()
	return message.NewMessageWithContext(ctx, o.Run, killtest.Must(json.Marshal(o)))
}
