package after

import (
	"context"
	"database/sql"
	"errors"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
)

// The messages embed well-known types, so that nobody needs protoc. A Struct is a protobuf map.
type (
	placeOrder  struct{ structpb.Struct }
	orderPlaced struct{ wrapperspb.StringValue }
	shipOrder   struct{ wrapperspb.StringValue }
)

// Shipping places and ships orders, with CQRS, protobuf, pgx and RabbitMQ. Commands go to queues, and events go to an exchange.
func Shipping(cfg config.Config, router *message.Router) error {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, cfg.Database)
	if err != nil {
		return err
	}
	_, err = pool.Exec(ctx, "create table if not exists orders (order_id text); create table if not exists shipments (order_id text)")
	if err != nil {
		return err
	}
	queues := amqp.NewDurableQueueConfig(cfg.Broker)
	exchanges := amqp.NewDurablePubSubConfig(cfg.Broker, amqp.GenerateQueueNameTopicName)
	toQueues, err := amqpmessage.NewPublisher(queues)
	if err != nil {
		return err
	}
	toExchanges, err := amqpmessage.NewPublisher(exchanges)
	if err != nil {
		return err
	}

	marshaler := cqrs.ProtoMarshaler{GenerateName: cqrs.StructName}
	if err := postgres.Migrate(ctx, pool); err != nil {
		return err
	}
	store, err := postgres.New(ctx, pool)
	if err != nil {
		return err
	}
	if err := parking.Migrate(ctx, store); err != nil {
		return err
	}
	lot, err := parking.New(ctx, store, parking.WithKey(func(msg *message.Message) string { return msg.UUID }))
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."),
		idempotency.WithProtobuf(marshaler, proto.MarshalOptions{Deterministic: true}.Marshal, &placeOrder{}))
	if err != nil {
		return err
	}
	idem.Install(router)
	db, sqlDB := store.DB(), stdlib.OpenDBFromPool(pool)
	commandBox, err := startOutbox(ctx, sqlDB, "commands", toQueues)
	if err != nil {
		return err
	}
	eventBox, err := startOutbox(ctx, sqlDB, "events", toExchanges)
	if err != nil {
		return err
	}
	topics := map[string]string{"placeOrder": cfg.Topic, "orderPlaced": cfg.Topic + ".placed", "shipOrder": cfg.Topic + ".ship"}
	commandBus, err := cqrs.NewCommandBusWithConfig(commandBox, cqrs.CommandBusConfig{
		GeneratePublishTopic: func(p cqrs.CommandBusGeneratePublishTopicParams) (string, error) { return topics[p.CommandName], nil },
		Marshaler:            marshaler,
	})
	if err != nil {
		return err
	}
	eventBus, err := cqrs.NewEventBusWithConfig(eventBox, cqrs.EventBusConfig{
		GeneratePublishTopic: func(p cqrs.GenerateEventPublishTopicParams) (string, error) { return topics[p.EventName], nil },
		Marshaler:            marshaler,
	})
	if err != nil {
		return err
	}
	commands, err := cqrs.NewCommandProcessorWithConfig(router, cqrs.CommandProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) {
			return topics[p.CommandName], nil
		},
		SubscriberConstructor: func(p cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			subscriber, err := amqp.NewSubscriber(queues, router.Logger())
			return lot.Subscriber("shipping."+p.HandlerName, subscriber), err
		},
		Marshaler: marshaler,
	})
	if err != nil {
		return err
	}
	events, err := cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(p cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return topics[p.EventName], nil
		},
		SubscriberConstructor: func(p cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			subscriber, err := amqp.NewSubscriber(exchanges, router.Logger())
			return lot.Subscriber("shipping."+p.HandlerName, subscriber), err
		},
		Marshaler: marshaler,
	})
	if err != nil {
		return err
	}

	place := cqrs.NewCommandHandler("place", func(ctx context.Context, command *placeOrder) error {
		var placed orderPlaced
		placed.Value = command.Fields["order_id"].GetStringValue()
		if _, err := db.Exec(ctx, "insert into orders values ($1)", placed.Value); err != nil {
			return err
		}
		return eventBus.Publish(ctx, &placed)
	})
	dispatch := cqrs.NewEventHandler("dispatch", func(ctx context.Context, event *orderPlaced) error {
		return commandBus.Send(ctx, &shipOrder{wrapperspb.StringValue{Value: event.Value}})
	})
	ship := cqrs.NewCommandHandler("ship", func(ctx context.Context, command *shipOrder) error {
		_, err := db.Exec(ctx, "insert into shipments values ($1)", command.Value)
		return err
	})
	if err := errors.Join(commands.AddHandlers(place, ship), events.AddHandlers(dispatch)); err != nil {
		return err
	}
	return router.Run(ctx)
}

func startOutbox(ctx context.Context, db *sql.DB, name string, to message.Publisher) (*outbox.Outbox, error) {
	if err := outbox.Migrate(ctx, db, outbox.WithName(name)); err != nil {
		return nil, err
	}
	box, err := outbox.New(ctx, db, outbox.WithName(name))
	if err == nil {
		go func() { _ = box.Forward(ctx, to, nil) }()
	}
	return box, err
}
