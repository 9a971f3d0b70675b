// Command shipping is a service that does not know the library yet. The tests paste the code of the pages into it.
package main

import (
	"context"
	"errors"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strings"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5/pgxpool"
	opentelemetry "go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	opentelemetry.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSyncer(spanRecorder{})))
	logger := watermill.NewSlogLogger(nil)
	brokers := strings.Split(os.Getenv("KAFKA_BROKERS"), ",")
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	check(err)
	defer pool.Close()
	pub, err := newKafkaPublisher(brokers, logger)
	check(err)
	router, err := message.NewRouter(message.RouterConfig{}, logger)
	check(err)
	poisonQueue, err := middleware.PoisonQueue(deadLetterRecorder{pub}, "orders.dead")
	check(err)
	router.AddMiddleware(poisonQueue)
	router.AddMiddleware(middleware.Retry{MaxRetries: 1, InitialInterval: time.Millisecond}.Middleware)

	db := pool
	handle := func(msg *message.Message) error {
		var labelID string
		order := string(msg.Payload)
		err := db.QueryRow(msg.Context(), "insert into label (order_id) values ($1) returning id::text", order).Scan(&labelID)
		if err != nil {
			return err
		}
		return misbehave(msg)
	}
	subscriber, err := newKafkaSubscriber(brokers, "shipping.create-label", logger)
	check(err)
	router.AddConsumerHandler("create-label", "orders", subscriber, handle)

	prices, err := newKafkaSubscriber(brokers, "shipping.clear-cache", logger)
	check(err)
	router.AddConsumerHandler("clear-cache", "prices", prices, func(msg *message.Message) error {
		record("cache cleared", string(msg.Payload))
		return nil
	})

	check(router.Run(ctx))
}

func newKafkaSubscriber(brokers []string, group string, logger watermill.LoggerAdapter) (*kafka.Subscriber, error) {
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Version, config.Consumer.Offsets.Initial = sarama.V2_8_0_0, sarama.OffsetOldest
	config.Consumer.IsolationLevel = sarama.ReadCommitted
	return kafka.NewSubscriber(kafka.SubscriberConfig{Brokers: brokers, ConsumerGroup: group, OverwriteSaramaConfig: config}, logger)
}

func newKafkaPublisher(brokers []string, logger watermill.LoggerAdapter) (message.Publisher, error) {
	config := kafka.DefaultSaramaSyncPublisherConfig()
	config.Version, config.Producer.RequiredAcks = sarama.V2_8_0_0, sarama.WaitForAll
	return kafka.NewPublisher(kafka.PublisherConfig{Brokers: brokers, OverwriteSaramaConfig: config}, logger)
}

var attempted sync.Map

// misbehave lets an event wait for a later one, and fails its first attempt, if the metadata asks for that.
func misbehave(msg *message.Message) error {
	_, isRetry := attempted.LoadOrStore(string(msg.Payload), true)
	for later := msg.Metadata.Get("wait_for"); later != ""; time.Sleep(10 * time.Millisecond) {
		if _, ok := attempted.Load(later); ok {
			break
		}
	}
	if !isRetry && msg.Metadata.Get("fail_once") != "" {
		return errors.New("the printer is out of paper")
	}
	return nil
}

// record notes an effect outside of the service, where no rollback can undo it.
func record(kind, subject string) {
	_, err := outside.Exec(context.Background(), "insert into outside values ($1, $2)", kind, subject)
	check(err)
}

var outside = func() *pgxpool.Pool {
	pool, err := pgxpool.New(context.Background(), os.Getenv("DATABASE_URL"))
	check(err)
	return pool
}()

var provider = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
	record("charge", strings.TrimPrefix(r.Header.Get("Idempotency-Key"), "payment.capture/"))
	_, _ = w.Write([]byte(`{"Charge": "ch_1"}`))
})).URL

type deadLetterRecorder struct{ message.Publisher }

func (deadLetterRecorder) Publish(_ string, messages ...*message.Message) error {
	record("dead letter", string(messages[0].Payload))
	return nil
}

type spanRecorder struct{}

func (spanRecorder) ExportSpans(_ context.Context, spans []sdktrace.ReadOnlySpan) error {
	attributes := attribute.NewSet(spans[0].Attributes()...)
	id, _ := attributes.Value("idempotency.event_id")
	outcome, _ := attributes.Value("idempotency.outcome")
	if order, ok := strings.CutPrefix(id.AsString(), "orders/"); ok && outcome.AsString() == "processed" {
		record("span", order)
	}
	return nil
}

func (spanRecorder) Shutdown(context.Context) error { return nil }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
