// Command sql runs the shipping service with PostgreSQL as the broker, using watermill-sql v3.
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

func main() {
	shipping.Main(connect)
}

func connect(topic string, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	// Give the broker its own pool, because the subscriber holds one connection while the handler
	// needs another.
	db, err := sql.Open("pgx", os.Getenv("IDEMPOTENCY_POSTGRES_URL"))
	if err != nil {
		return nil, nil, err
	}

	// The default column type rejects payloads that aren't JSON.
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

	// Create the tables for both topics before anything is published.
	topicErr := subscriber.SubscribeInitialize(topic)
	deadLetterErr := subscriber.SubscribeInitialize(topic + ".dead")
	if err := errors.Join(topicErr, deadLetterErr); err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}
