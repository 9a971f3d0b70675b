// Command send publishes an order for the production example:
//
//	send ORDER_ID PAYLOAD
package main

import (
	"errors"
	"log"
	"os"
	"strings"

	"github.com/IBM/sarama"

	"github.com/watermill-idempotency/idempotency"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: send ORDER_ID PAYLOAD")
	}
	if err := send(os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func send(orderID, payload string) error {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	producer, err := sarama.NewSyncProducer(strings.Split(os.Getenv("KAFKA_BROKERS"), ","), config)
	if err != nil {
		return err
	}

	_, _, err = producer.SendMessage(&sarama.ProducerMessage{
		Topic: "orders",
		Key:   sarama.StringEncoder(orderID),
		Value: sarama.StringEncoder(payload),
		Headers: []sarama.RecordHeader{
			{Key: []byte(idempotency.EventIDMetadata), Value: []byte("order-placed/" + orderID)},
			{Key: []byte("order_id"), Value: []byte(orderID)},
		},
	})
	return errors.Join(err, producer.Close())
}
