package handlers

import (
	"context"
	"database/sql"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

var quiet = logger.Default.LogMode(logger.Silent)

type Shipment struct {
	ID      int64
	OrderID string
	Ref     string
	Number  int
	At      time.Time
}

func (Shipment) TableName() string { return "shipment" }

var random atomic.Int64

var correct = []struct {
	name  string
	start handlertest.Start
}{
	{"pgx", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		tag, err := tx.Exec(ctx, `insert into once_label (order_id) values ($1) on conflict do nothing`, handlertest.OrderID(msg))
		if err != nil || tag.RowsAffected() == 0 {
			return err
		}
		_, err = tx.Exec(ctx, handlertest.TakeStock)
		return err
	})},
	{"database/sql, with a locked row", func(s *idempotencytest.Service) *message.Router {
		return s.Handle(openSQL(s), idempotency.ConsumerHandler(func(ctx context.Context, tx *sql.Tx, msg *message.Message) error {
			var n int
			if err := tx.QueryRowContext(ctx, `select n from stock where sku = 'A' for update`).Scan(&n); err != nil {
				return err
			}
			if _, err := tx.ExecContext(ctx, `update stock set n = $1 where sku = 'A'`, n-1); err != nil {
				return err
			}
			_, err := tx.ExecContext(ctx, insertLabel, handlertest.OrderID(msg))
			return err
		}))
	}},
	{"GORM, with random and generated values", shipment},
	{"sqlx", func(s *idempotencytest.Service) *message.Router {
		store := openSQL(s)
		db := sqlx.NewDb(store.DB(), "pgx")
		return s.Handle(store, func(msg *message.Message) error {
			_, err := db.NamedExecContext(msg.Context(), `insert into label (order_id) values (:id)`, map[string]any{"id": handlertest.OrderID(msg)})
			return err
		})
	}},
	{"returned messages", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		return s.Handle(store, idempotency.Handler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) ([]*message.Message, error) {
			return []*message.Message{message.NewMessage(watermill.NewUUID(), msg.Payload)}, createLabel(ctx, tx, msg)
		}))
	}},
	{"CQRS", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		router := newRouter(s, store)
		processor, err := cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
			GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) { return "events", nil },
			SubscriberConstructor: func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
				return s.Broker, nil
			},
			Marshaler: cqrs.JSONMarshaler{GenerateName: cqrs.StructName},
		})
		require.NoError(s, err)
		require.NoError(s, processor.AddHandlers(cqrs.NewEventHandler("create-label", func(ctx context.Context, event *handlertest.Order) error {
			_, err := store.DB().Exec(ctx, insertLabel, event.OrderID)
			return err
		})))
		return router
	}},
	{"payment with the event's key", onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			key, _ := idempotency.KeyFromContext(ctx)
			s.Effect(key.EventID, "charge of "+handlertest.OrderID(msg))
			return createLabel(ctx, tx, msg)
		}
	})},
	{"times in seconds, alone and in texts", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		now := time.Now()
		_, err := tx.Exec(ctx, `insert into shipment (order_id, number, ref) values ($1, $2, $3)`, handlertest.OrderID(msg), now.Unix(), "O-"+now.Format("150405"))
		return err
	})},
	{"small random numbers", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		n := random.Add(1)
		_, err := tx.Exec(ctx, `insert into shipment (order_id, number) values ($1, $2)`, handlertest.OrderID(msg), n*n*n%900)
		return err
	})},
	{"Retry and PoisonQueue", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		router := newRouter(s, store)
		poison, err := middleware.PoisonQueue(s.Broker, "dead")
		require.NoError(s, err)
		router.AddMiddleware(poison, middleware.Retry{MaxRetries: 3, InitialInterval: 20 * time.Millisecond}.Middleware, middleware.Recoverer)
		router.AddConsumerHandler("create-label", "orders", s.Broker, idempotency.ConsumerHandler(createLabel))
		return router
	}},
	{"ack on the last line", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		defer msg.Ack()
		return createLabel(ctx, tx, msg)
	})},
	{"nil when the service shuts down", plain(stopAtShutdown)},
	{"nil when the service shuts down, with a Timeout inside the middleware", func(s *idempotencytest.Service) *message.Router {
		_, store := open(s)
		idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
		require.NoError(s, err)
		router := message.NewDefaultRouter(nil)
		router.AddMiddleware(idem.Middleware, middleware.Timeout(time.Hour))
		router.AddConsumerHandler("create-label", "orders", s.Broker, idempotency.ConsumerHandler(stopAtShutdown))
		return router
	}},
	{"unique key that refuses a second event", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		_, err := tx.Exec(ctx, `insert into once_label (order_id) values ($1)`, handlertest.OrderID(msg))
		return err
	})},
	{"another way after a unique violation", plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		err := pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error {
			_, err := tx.Exec(ctx, `insert into once_label (order_id) values ($1)`, handlertest.OrderID(msg))
			return err
		})
		if pg := (*pgconn.PgError)(nil); errors.As(err, &pg) && pg.Code == "23505" {
			_, err = tx.Exec(ctx, `insert into label values ($1, 'further')`, handlertest.OrderID(msg))
		}
		return err
	})},
	{"attempts counted through the pool", onPGX(func(s *idempotencytest.Service, pool *pgxpool.Pool) handler {
		s.MayDiffer("stock.n")
		return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := pool.Exec(ctx, `update stock set n = n + 1 where sku = 'B'`); err != nil {
				return err
			}
			return createLabel(ctx, tx, msg)
		}
	})},
}

// stopAtShutdown relies on the middleware to roll back what it leaves unfinished.
func stopAtShutdown(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
	if ctx.Err() != nil {
		return nil //nolint:nilerr // That is the handler's habit.
	}
	return createLabel(ctx, tx, msg)
}

func newRouter(s *idempotencytest.Service, store idempotency.Store) *message.Router {
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(s, err)
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(s, err)
	idem.Install(router)
	return router
}

// TestEvents delivers two events that belong together.
func TestEvents(t *testing.T) {
	t.Parallel()
	placed, cancelled := handlertest.OrderPlaced("O-104"), handlertest.OrderPlaced("O-104")
	cancelled.UUID = "2"
	cancelled.Metadata.Set(idempotency.EventIDMetadata, "O-104-cancelled")
	cancelled.Metadata.Set("type", "cancelled")
	handle := func(write func(ctx context.Context, tx pgx.Tx, pool *pgxpool.Pool) error) handlertest.Start {
		return onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if msg.Metadata.Get("type") == "cancelled" {
					return write(ctx, tx, pool)
				}
				return createLabel(ctx, tx, msg)
			}
		})
	}
	const cancel = `update label set kind = 'cancelled'`

	idempotencytest.Run(t, server(t), handle(func(ctx context.Context, tx pgx.Tx, _ *pgxpool.Pool) error {
		_, err := tx.Exec(ctx, cancel)
		return err
	}), placed, cancelled)

	finding := handlertest.Find(t, server(t), handle(func(ctx context.Context, _ pgx.Tx, pool *pgxpool.Pool) error {
		_, err := pool.Exec(ctx, cancel)
		return err
	}), placed, cancelled)
	handlertest.RequireParts(t, finding, cancel, handlertest.Outside)
}

func TestTopic(t *testing.T) {
	t.Parallel()
	idempotencytest.Run(t, server(t), func(s *idempotencytest.Service) *message.Router {
		s.Topic = "orders"
		_, store := open(s)
		router := newRouter(s, store)
		router.AddConsumerHandler("create-label", "orders", s.Broker, idempotency.ConsumerHandler(createLabel))
		router.AddConsumerHandler("refund", "payments", s.Broker, func(*message.Message) error { return errors.New("no payment") })
		return router
	}, handlertest.OrderPlaced("O-104"))
}

func TestCorrectHandlers(t *testing.T) {
	t.Parallel()
	for _, c := range correct {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			idempotencytest.Run(t, server(t), c.start, handlertest.OrderPlaced("O-104"))
		})
	}
}

// shipment is a service with GORM.
func shipment(s *idempotencytest.Service) *message.Router {
	store := openSQL(s)
	db, err := gorm.Open(gormpostgres.New(gormpostgres.Config{Conn: store.DB()}), &gorm.Config{Logger: quiet})
	require.NoError(s, err)
	return s.Handle(store, func(msg *message.Message) error {
		db := db.WithContext(msg.Context())
		shipment := Shipment{OrderID: handlertest.OrderID(msg), Ref: watermill.NewUUID(), At: time.Now()}
		if err := db.Create(&shipment).Error; err != nil {
			return err
		}
		return db.Exec(`insert into parcel (shipment_id, n) values (?, 1), (?, 2)`, shipment.ID, shipment.ID).Error
	})
}
