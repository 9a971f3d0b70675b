package after

import (
	"context"
	"database/sql"
	"encoding/json"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

type product struct{ ID, Reserved int64 }

type reservation struct {
	ID       int64
	OrderID  string `json:"order_id"`
	Quantity int    `json:"quantity"`
}

// Stock reserves goods for orders, with GORM, MySQL and RabbitMQ.
func Stock(cfg config.Config, router *message.Router) error {
	ctx := context.Background()
	pool, err := sql.Open("mysql", cfg.Database)
	if err != nil {
		return err
	}
	if err := sqlstore.Migrate(ctx, pool, sqlstore.MySQL()); err != nil {
		return err
	}
	store, err := sqlstore.New(ctx, pool, sqlstore.MySQL())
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
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("stock."),
		idempotency.WithKey(idempotency.MetadataKey("Event-Id")), idempotency.WithIgnoredFields("sent_at"))
	if err != nil {
		return err
	}
	idem.Install(router)
	db, err := gorm.Open(mysql.New(mysql.Config{Conn: store.DB()}))
	if err != nil {
		return err
	}
	if err := db.AutoMigrate(&product{}, &reservation{}); err != nil {
		return err
	}
	queues := amqp.NewDurableQueueConfig(cfg.Broker)
	subscriber, err := amqp.NewSubscriber(queues, router.Logger())
	if err != nil {
		return err
	}

	router.AddConsumerHandler("reserve", cfg.Topic, lot.Subscriber("stock.reserve", subscriber), func(msg *message.Message) error {
		var r reservation
		if err := json.Unmarshal(msg.Payload, &r); err != nil {
			return idempotency.Permanent(err)
		}
		return db.WithContext(msg.Context()).Transaction(func(tx *gorm.DB) error {
			p := product{ID: 1}
			if err := tx.FirstOrCreate(&p).Error; err != nil {
				return err
			}
			if err := tx.Model(&p).Update("reserved", gorm.Expr("reserved + ?", r.Quantity)).Error; err != nil {
				return err
			}
			return tx.Create(&r).Error
		})
	})
	return router.Run(ctx)
}
