package order_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"log/slog"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/brokers"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// parkingVariable holds a [site] in the processes that park events.
const parkingVariable = "IDEMPOTENCY_ORDER_PARKING"

// site is what the consumers of a test share.
type site struct{ Broker, Topic, Driver, Address string }

// consumeWithParking notes each event in the database until it is killed. Of all attempts, 15 % fail after their write.
func consumeWithParking(spec string) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	slog.SetLogLoggerLevel(slog.LevelWarn)
	var s site
	if err := errors.Join(json.Unmarshal([]byte(spec), &s), mysql.SetLogger(&mysql.NopLogger{})); err != nil {
		return err
	}
	store, note, err := s.open(ctx)
	if err != nil {
		return err
	}
	if err := parking.Migrate(ctx, store); err != nil {
		return err
	}
	lot, err := parking.New(ctx, store, parking.WithBackoff(200*time.Millisecond, time.Second), parking.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store, idempotency.WithRetries(0), idempotency.WithLogger(watermill.NopLogger{}))
	if err != nil {
		return err
	}
	subscriber, err := s.subscriber()
	if err != nil {
		return err
	}
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	if err != nil {
		return err
	}
	idem.Install(router)
	router.AddConsumerHandler("note", s.Topic, lot.Subscriber("note", subscriber), func(msg *message.Message) error {
		key, number, _ := strings.Cut(msg.UUID, "/")
		if err := note(msg.Context(), key, number); err != nil {
			return err
		}
		switch chance := rand.IntN(100); {
		case chance < 3:
			return idempotency.Unavailable(errors.New("the printer is off"))
		case chance < 15:
			return errors.New("out of paper")
		}
		return nil
	})
	return router.Run(ctx)
}

func (s site) subscriber() (brokers.Subscriber, error) {
	return brokers.Keyed[s.Broker].Subscriber(brokers.Group{Name: s.Topic, AtOnce: atOnce, IsOrdered: true})
}

// open returns a store that is closed with ctx, and a function that writes an effect.
func (s site) open(ctx context.Context) (idempotency.Store, func(ctx context.Context, key, number string) error, error) {
	if s.Driver == "mysql" {
		db, err := sql.Open(s.Driver, s.Address)
		if err != nil {
			return nil, nil, err
		}
		context.AfterFunc(ctx, func() { _ = db.Close() })
		db.SetMaxOpenConns(atOnce + 1)
		db.SetMaxIdleConns(atOnce + 1)
		if err := sqlstore.Migrate(ctx, db, sqlstore.MySQL()); err != nil {
			return nil, nil, err
		}
		store, err := sqlstore.New(ctx, db, sqlstore.MySQL())
		return store, func(ctx context.Context, key, number string) error {
			_, err := store.DB().ExecContext(ctx, "insert into effect (event_key, number) values (?, ?)", key, number)
			return err
		}, err
	}
	pool, err := pgxpool.New(ctx, s.Address+"&pool_max_conns=9")
	if err != nil {
		return nil, nil, err
	}
	context.AfterFunc(ctx, pool.Close)
	if err := postgres.Migrate(ctx, pool); err != nil {
		return nil, nil, err
	}
	store, err := postgres.New(ctx, pool)
	return store, func(ctx context.Context, key, number string) error {
		_, err := store.DB().Exec(ctx, "insert into effect (event_key, number) values ($1, $2)", key, number)
		return err
	}, err
}
