package before

import (
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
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
	db, err := pgxpool.New(ctx, cfg.Database)
	if err != nil {
		return err
	}
	_, err = db.Exec(ctx, "create table if not exists orders (order_id text); create table if not exists shipments (order_id text)")
	if err != nil {
		return err
	}
	queues := amqp.NewDurableQueueConfig(cfg.Broker)
	exchanges := amqp.NewDurablePubSubConfig(cfg.Broker, amqp.GenerateQueueNameTopicName)
	toQueues, err := amqp.NewPublisher(queues, router.Logger())
	if err != nil {
		return err
	}
	toExchanges, err := amqp.NewPublisher(exchanges, router.Logger())
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(toQueues, cfg.Topic+".dead")
	if err != nil {
		return err
	}
	router.AddMiddleware(poisonQueue, middleware.Retry{MaxRetries: 3, InitialInterval: 50 * time.Millisecond}.Middleware)

	marshaler := cqrs.ProtoMarshaler{GenerateName: cqrs.StructName}
	topics := map[string]string{"placeOrder": cfg.Topic, "orderPlaced": cfg.Topic + ".placed", "shipOrder": cfg.Topic + ".ship"}
	commandBus, err := cqrs.NewCommandBusWithConfig(toQueues, cqrs.CommandBusConfig{
		GeneratePublishTopic: func(p cqrs.CommandBusGeneratePublishTopicParams) (string, error) { return topics[p.CommandName], nil },
		Marshaler:            marshaler,
	})
	if err != nil {
		return err
	}
	eventBus, err := cqrs.NewEventBusWithConfig(toExchanges, cqrs.EventBusConfig{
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
			return amqp.NewSubscriber(queues, router.Logger())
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
			return amqp.NewSubscriber(exchanges, router.Logger())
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
