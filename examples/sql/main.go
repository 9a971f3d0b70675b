// Command sql runs the shipping service on topics in PostgreSQL, with version 3 of watermill-sql.
package main

import (
	"database/sql"
	"errors"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	wsql "github.com/ThreeDotsLabs/watermill-sql/v3/pkg/sql"
	"github.com/ThreeDotsLabs/watermill/message"
	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/watermill-idempotency/idempotency/examples/shipping"
)

func main() { shipping.Main(connect) }

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	// The topics have a pool of their own, because the subscriber holds a connection while the handler needs another.
	db, err := sql.Open("pgx", os.Getenv("IDEMPOTENCY_POSTGRES_URL"))
	if err != nil {
		return nil, nil, err
	}
	// The default column refuses payloads that are not JSON.
	schema := wsql.DefaultPostgreSQLSchema{GeneratePayloadType: func(string) string { return "BYTEA" }}
	publisher, err := wsql.NewPublisher(db, wsql.PublisherConfig{SchemaAdapter: schema}, logger)
	if err != nil {
		return nil, nil, err
	}
	subscriber, err := wsql.NewSubscriber(db, wsql.SubscriberConfig{
		ConsumerGroup:  "shipping",
		SchemaAdapter:  schema,
		OffsetsAdapter: wsql.DefaultPostgreSQLOffsetsAdapter{},
	}, logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, errors.Join(subscriber.SubscribeInitialize(topic), subscriber.SubscribeInitialize(topic+".dead"))
}
