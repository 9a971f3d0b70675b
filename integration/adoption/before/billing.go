package before

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jmoiron/sqlx"
	"github.com/redis/go-redis/v9"

	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
)

const providerTimeout = 5 * time.Second

type payment struct {
	OrderID string `json:"order_id" db:"order_id"`
	Receipt string `json:"-" db:"receipt"`
}

// Billing charges orders at a payment provider, with sqlx, PostgreSQL and Redis Streams.
func Billing(cfg config.Config, router *message.Router) error {
	ctx := context.Background()
	db, err := sqlx.Open("postgres", cfg.Database)
	if err != nil {
		return err
	}
	if _, err := db.ExecContext(ctx, "create table if not exists payments (order_id text, receipt text)"); err != nil {
		return err
	}
	options, err := redis.ParseURL(cfg.Broker)
	if err != nil {
		return err
	}
	client := redis.NewClient(options)
	subscriber, err := redisstream.NewSubscriber(redisstream.SubscriberConfig{
		Client: client, ConsumerGroup: "billing", MaxIdleTime: providerTimeout, ClaimInterval: time.Second,
	}, router.Logger())
	if err != nil {
		return err
	}
	publisher, err := redisstream.NewPublisher(redisstream.PublisherConfig{Client: client}, router.Logger())
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(publisher, cfg.Topic+".dead")
	if err != nil {
		return err
	}
	router.AddMiddleware(poisonQueue, middleware.Retry{MaxRetries: 3, InitialInterval: 50 * time.Millisecond}.Middleware)

	router.AddConsumerHandler("charge", cfg.Topic, subscriber, func(msg *message.Message) error {
		var p payment
		err := json.Unmarshal(msg.Payload, &p)
		if err != nil {
			return err
		}
		p.Receipt, err = provider(cfg.Provider).charge(msg.Context(), p.OrderID)
		if err != nil {
			return err
		}
		_, err = db.NamedExec("insert into payments values (:order_id, :receipt)", p)
		return err
	})
	return router.Run(ctx)
}

type provider string

func (p provider) charge(ctx context.Context, orderID string) (receipt string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, string(p)+"/charges/"+url.PathEscape(orderID), nil)
	if err != nil {
		return "", err
	}
	res, err := (&http.Client{Timeout: providerTimeout}).Do(req)
	if err != nil {
		return "", err
	}
	defer func() { _ = res.Body.Close() }()
	if res.StatusCode != http.StatusOK {
		return "", errors.New(res.Status)
	}
	return res.Header.Get("Receipt"), nil
}
