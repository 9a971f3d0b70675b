// Command defaults is a service that keeps the defaults of Watermill, its Kafka adapter and GORM, and has one subscriber for all
// handlers. The tests paste the code of the pages into it.
package main

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strings"
	"sync"
	"time"
	_ "time/tzdata"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/message"
)

type Offer struct{ ExpiresAt time.Time }

type Label struct {
	ID           int
	OrderID      string
	IsDiscounted bool
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	logger := watermill.NewSlogLogger(nil)
	brokers := strings.Split(os.Getenv("KAFKA_BROKERS"), ",")
	router := message.NewDefaultRouter(logger)
	orm, err := gorm.Open(gormpostgres.Open(os.Getenv("DATABASE_URL")+"&TimeZone=Asia/Singapore"), &gorm.Config{})
	check(err)
	pool, err := orm.DB()
	check(err)
	pool.SetMaxOpenConns(poolLimit)
	plugin := &poolMetrics{}
	check(orm.Use(plugin))
	secondDB := open("SECOND_DATABASE_URL")
	brokerPublisher, err := kafka.NewPublisher(kafka.PublisherConfig{Brokers: brokers, Marshaler: kafka.DefaultMarshaler{}}, logger)
	check(err)
	defer brokerPublisher.Close()

	handle := func(msg *message.Message) error {
		var offer Offer
		if err := orm.Take(&offer).Error; err != nil {
			return err
		}
		label := Label{OrderID: string(msg.Payload), IsDiscounted: offer.ExpiresAt.After(time.Now())}
		if err := orm.Create(&label).Error; err != nil {
			return err
		}
		check(countOrders(secondDB)(msg))
		return misbehave(msg)
	}
	subscriber, err := newKafkaSubscriber(brokers, "shipping", logger)
	check(err)
	router.AddConsumerHandler("create-label", "orders", subscriber, handle)
	router.AddConsumerHandler("clear-cache", "prices", subscriber, func(msg *message.Message) error {
		return record("cache cleared", string(msg.Payload))
	})

	check(plugin.checkLimit())
	check(router.Run(ctx))
}

const poolLimit = 20

// poolMetrics looks up the pool whenever it needs statistics, as GORM's Prometheus plugin does.
type poolMetrics struct{ orm *gorm.DB }

func (*poolMetrics) Name() string { return "pool-metrics" }

func (p *poolMetrics) Initialize(orm *gorm.DB) error {
	p.orm = orm
	return nil
}

func (p *poolMetrics) checkLimit() error {
	pool, err := p.orm.DB()
	if err != nil {
		return err
	}
	if pool.Stats().MaxOpenConnections != poolLimit {
		return errors.New("the metrics plugin isn't measuring the real pool")
	}
	return nil
}

func newKafkaSubscriber(brokers []string, group string, logger watermill.LoggerAdapter) (*kafka.Subscriber, error) {
	config := kafka.SubscriberConfig{Brokers: brokers, Unmarshaler: kafka.DefaultMarshaler{}, ConsumerGroup: group}
	return kafka.NewSubscriber(config, logger)
}

func countOrders(db *sql.DB) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		_, err := db.ExecContext(msg.Context(), "insert into counted values ($1)", string(msg.Payload))
		return err
	}
}

var attempted sync.Map

// misbehave fails the first attempt of an event, if the metadata asks for that.
func misbehave(msg *message.Message) error {
	if _, isRetry := attempted.LoadOrStore(msg.UUID, true); !isRetry && msg.Metadata.Get("fail_once") != "" {
		return errors.New("the printer is out of paper")
	}
	return nil
}

var outside = sync.OnceValue(func() *sql.DB { return open("DATABASE_URL") })

// record notes an effect outside of the service, where no rollback can undo it.
func record(kind, subject string) error {
	_, err := outside().Exec("insert into outside values ($1, $2)", kind, subject)
	return err
}

// provider charges each request, because it does not remember idempotency keys. For some orders, it answers 500 afterwards.
var provider = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
	order := strings.TrimPrefix(r.Header.Get("Idempotency-Key"), "payment.capture/")
	check(record("charge", order))
	if strings.HasPrefix(order, "broken-") {
		w.WriteHeader(http.StatusInternalServerError)
	}
	_, _ = w.Write([]byte(`{"Charge": "ch_1"}`))
})).URL

func open(variable string) *sql.DB {
	db, err := sql.Open("pgx", os.Getenv(variable))
	check(err)
	return db
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
