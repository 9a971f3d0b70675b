package before

import (
	"context"
	"encoding/json"
	"time"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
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
	db, err := gorm.Open(mysql.Open(cfg.Database))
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
	publisher, err := amqp.NewPublisher(queues, router.Logger())
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(publisher, cfg.Topic+".dead")
	if err != nil {
		return err
	}
	router.AddMiddleware(poisonQueue, middleware.Retry{MaxRetries: 3, InitialInterval: 50 * time.Millisecond}.Middleware)

	router.AddConsumerHandler("reserve", cfg.Topic, subscriber, func(msg *message.Message) error {
		var r reservation
		if err := json.Unmarshal(msg.Payload, &r); err != nil {
			return err
		}
		return db.Transaction(func(tx *gorm.DB) error {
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
