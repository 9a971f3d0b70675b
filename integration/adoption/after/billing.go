package after

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/ThreeDotsLabs/watermill-redisstream/pkg/redisstream"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jmoiron/sqlx"
	"github.com/redis/go-redis/v9"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/adoption/config"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const providerTimeout = 5 * time.Second

type payment struct {
	OrderID string `json:"order_id" db:"order_id"`
	Receipt string `json:"-" db:"receipt"`
}

// Billing charges orders at a payment provider, with sqlx, PostgreSQL and Redis Streams.
func Billing(cfg config.Config, router *message.Router) error {
	ctx := context.Background()
	pool, err := sql.Open("postgres", cfg.Database)
	if err != nil {
		return err
	}
	if err := sqlstore.Migrate(ctx, pool, sqlstore.PostgreSQL()); err != nil {
		return err
	}
	store, err := sqlstore.New(ctx, pool, sqlstore.PostgreSQL())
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
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("billing."))
	if err != nil {
		return err
	}
	idem.Install(router)
	db := sqlx.NewDb(store.DB(), "postgres")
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

	charge := idempotency.Call[string, string]{Name: "charge", Do: provider(cfg.Provider).charge, Repeat: 24 * time.Hour, Timeout: providerTimeout}
	router.AddConsumerHandler("charge", cfg.Topic, lot.Subscriber("billing.charge", subscriber), func(msg *message.Message) error {
		var p payment
		err := json.Unmarshal(msg.Payload, &p)
		if err != nil {
			return idempotency.Permanent(err)
		}
		p.Receipt, err = charge.Once(msg.Context(), p.OrderID, p.OrderID)
		if err != nil {
			return err
		}
		_, err = db.NamedExecContext(msg.Context(), "insert into payments values (:order_id, :receipt)", p)
		return err
	})
	return router.Run(ctx)
}

type provider string

func (p provider) charge(ctx context.Context, key, orderID string) (receipt string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, string(p)+"/charges/"+url.PathEscape(orderID), nil)
	if err != nil {
		return "", err
	}
	req.Header.Set("Idempotency-Key", key)
	res, err := (&http.Client{Timeout: providerTimeout}).Do(req)
	if err != nil {
		return "", idempotency.Unavailable(err)
	}
	defer func() { _ = res.Body.Close() }()
	if res.StatusCode >= http.StatusBadGateway {
		return "", idempotency.Unavailable(errors.New(res.Status))
	}
	if res.StatusCode != http.StatusOK {
		return "", errors.New(res.Status)
	}
	return res.Header.Get("Receipt"), nil
}
