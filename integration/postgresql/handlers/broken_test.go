package handlers

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/handlertest"
)

const (
	remains = "rolled back the event's transaction, but these changes weren't undone"
	atOnce  = "two concurrent events gave a different result"
)

var (
	counter atomic.Int64
	lock    sync.Mutex
)

// broken are handlers that break the promise, with parts of what the kit says about them. It does not find those without.
var broken = []struct {
	name  string
	finds []string
	start handlertest.Start
}{
	{
		"writes through the pool",
		[]string{remains, "+ label: kind=initial order_id=O-104", `"insert into label (order_id) values ($1)" ` + handlertest.Outside},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, _ pgx.Tx, msg *message.Message) error {
				_, err := pool.Exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{
		"has a second pool",
		[]string{remains, "- stock: n=100 sku=A", "+ stock: n=99 sku=A", `"update stock set n = n - 1 where sku = 'A'" ` + handlertest.Outside},
		onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
			other := newPool(s)
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if _, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
					return err
				}
				_, err := other.Exec(ctx, handlertest.TakeStock)
				return err
			}
		}),
	},
	{
		"counts in memory",
		[]string{"shipment.number was ", "the database didn't generate those values"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_, err := tx.Exec(ctx, `insert into shipment (order_id, number) values ($1, $2)`, handlertest.OrderID(msg), counter.Add(1))
			return err
		}),
	},
	{
		"ignores an SQL error",
		[]string{handlertest.NotProcessed, "duplicate key value", handlertest.Ignored},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_, _ = tx.Exec(ctx, `insert into stock values ('A', 1)`) // is there already
			_, _ = tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
			return nil
		}),
	},
	{
		"panics",
		[]string{handlertest.NotProcessed, "the handler panicked"},
		plain(func(context.Context, pgx.Tx, *message.Message) error { panic("out of paper") }),
	},
	{
		"executes COMMIT",
		[]string{handlertest.NotProcessed, "COMMIT isn't allowed in a handler"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_, _ = tx.Exec(ctx, "commit")
			return createLabel(ctx, tx, msg)
		}),
	},
	{
		"commits on the connection",
		[]string{"the handler committed or rolled back the event's transaction"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
				return err
			}
			_, err := tx.Conn().Exec(ctx, "commit")
			return err
		}),
	},
	{
		"leaves a goroutine behind",
		[]string{"stock: n="},
		func(s *idempotencytest.Service) *message.Router {
			pool, store := open(s)
			var left sync.WaitGroup
			var txEnded chan struct{}
			router := s.Handle(store, idempotency.ConsumerHandler(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				left.Go(func() {
					<-txEnded
					_, _ = pool.Exec(context.Background(), handlertest.TakeStock)
				})
				return createLabel(ctx, tx, msg)
			}))
			// The goroutine writes between the transaction and the ack. After the ack, Run would wait for it only for 50 ms.
			router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					txEnded = make(chan struct{})
					defer left.Wait()
					defer close(txEnded)
					return next(msg)
				}
			})
			return router
		},
	},
	{
		"reads, calculates and writes without a lock",
		[]string{atOnce, "FOR UPDATE"},
		plain(func(ctx context.Context, tx pgx.Tx, _ *message.Message) error { return calculate(ctx, tx) }),
	},
	{
		"publishes by hand",
		[]string{`a message was published to "labels" before the transaction committed`},
		onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if err := s.Broker.Publish("labels", message.NewMessage(watermill.NewUUID(), msg.Payload)); err != nil {
					return err
				}
				_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{
		"pays with a key that depends on the time",
		[]string{`the recorded effects were ["charge of O-104" "charge of O-104"] instead of ["charge of O-104"]`, "Call.Once"},
		onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				s.Effect(fmt.Sprint(handlertest.OrderID(msg), time.Now().UnixNano()), "charge of "+handlertest.OrderID(msg))
				_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{"ignores the error of its first statement", nil, // PostgreSQL does not, so this is harmless
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_, _ = tx.Exec(ctx, handlertest.TakeStock)
			_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
			return err
		})},
	{
		"ignores the error of its last statement",
		[]string{handlertest.TakeStock, handlertest.IgnoredSimulated},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
				return err
			}
			_, _ = tx.Exec(ctx, handlertest.TakeStock)
			return nil
		}),
	},
	{
		"has a transaction of its own",
		[]string{remains, handlertest.Outside},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(_ context.Context, _ pgx.Tx, msg *message.Message) error {
				ctx := context.Background()
				return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
					_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
					return err
				})
			}
		}),
	},
	{
		"leaves a temporary table",
		[]string{"after the commit, the temporary table import still exists"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := tx.Exec(ctx, `create temp table if not exists import (id text)`); err != nil {
				return err
			}
			_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
			return err
		}),
	},
	{
		"leaves an advisory lock",
		[]string{"after the commit, the advisory lock 42 is still held"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := tx.Exec(ctx, `select pg_advisory_lock(42)`); err != nil {
				return err
			}
			_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
			return err
		}),
	},
	{
		"sends a mail before the commit",
		[]string{`the recorded effects were ["mail about O-104" "mail about O-104"]`},
		onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if _, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
					return err
				}
				s.Effect("", "mail about "+handlertest.OrderID(msg)) // what a fake SMTP server sees
				return nil
			}
		}),
	},
	{
		"does half of a batch",
		[]string{handlertest.TablesDiffer, "- label: kind=box order_id=O-104", handlertest.IgnoredSimulated},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			for _, kind := range []string{"box", "invoice"} {
				_ = pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { // a savepoint, and the next one goes on
					_, err := tx.Exec(ctx, `insert into label values ($1, $2)`, handlertest.OrderID(msg), kind)
					return err
				})
			}
			return nil
		}),
	},
	{
		"remembers events in a map",
		[]string{handlertest.TablesDiffer, "state that a crash loses or a rollback doesn't undo"},
		onPGX(func(*idempotencytest.Service, *pgxpool.Pool) handler {
			var seen sync.Map
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if _, known := seen.LoadOrStore(msg.Metadata.Get("event_id"), true); known {
					return nil
				}
				_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{
		"uses a global GORM",
		[]string{remains, handlertest.Outside},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			db, err := gorm.Open(gormpostgres.Open(s.DSN), &gorm.Config{Logger: quiet})
			require.NoError(s, err)
			pool, err := db.DB()
			require.NoError(s, err)
			s.Cleanup(func() { _ = pool.Close() })
			return s.Handle(store, idempotency.ConsumerHandler(func(ctx context.Context, _ pgx.Tx, msg *message.Message) error {
				return db.WithContext(ctx).Create(&Shipment{OrderID: handlertest.OrderID(msg)}).Error
			}))
		},
	},
	{
		"writes through the pool, on conflict do nothing",
		[]string{remains, handlertest.Outside},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, _ pgx.Tx, msg *message.Message) error {
				_, err := pool.Exec(ctx, `insert into once_label (order_id) values ($1) on conflict do nothing`, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{
		"reads through the pool",
		[]string{atOnce},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				var n int
				if err := pool.QueryRow(ctx, `select count(*) from label where order_id = $1`, handlertest.OrderID(msg)).Scan(&n); err != nil || n > 0 {
					return err
				}
				_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
				return err
			}
		}),
	},
	{
		"has a PoisonQueue inside the middleware",
		[]string{"after a simulated failure", "add PoisonQueue before the idempotency middleware"},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithLogger(watermill.NopLogger{}))
			require.NoError(s, err)
			poison, err := middleware.PoisonQueue(s.Broker, "dead")
			require.NoError(s, err)
			router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
			require.NoError(s, err)
			router.AddConsumerHandler("create-label", "orders", s.Broker, idempotency.ConsumerHandler(createLabel)).AddMiddleware(idem.Middleware, poison)
			return router
		},
	},
	{
		"has transaction middleware",
		[]string{handlertest.NotProcessed, "other middleware has a transaction open"},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			router := s.Handle(store, idempotency.ConsumerHandler(createLabel))
			router.AddMiddleware(func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) (produced []*message.Message, err error) {
					err = pgx.BeginFunc(msg.Context(), store.DB(), func(pgx.Tx) error {
						produced, err = next(msg)
						return err
					})
					return produced, err
				}
			})
			return router
		},
	},
	{
		"relies on AfterCommit",
		[]string{handlertest.TablesDiffer, handlertest.TakeStock, "ran outside the handler, probably after the commit"},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if _, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg)); err != nil {
					return err
				}
				return idempotency.AfterCommit(ctx, func(ctx context.Context) error {
					_, err := pool.Exec(ctx, handlertest.TakeStock)
					return err
				})
			}
		}),
	},
	{
		"has a check of its own before two steps",
		[]string{remains, handlertest.Outside},
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, _ pgx.Tx, msg *message.Message) error {
				tag, err := pool.Exec(ctx, `insert into once_label (order_id) values ($1) on conflict do nothing`, handlertest.OrderID(msg))
				if err != nil || tag.RowsAffected() == 0 {
					return err // done before
				}
				_, err = pool.Exec(ctx, handlertest.TakeStock)
				return err
			}
		}),
	},
	{
		"looks at the first of two calls",
		[]string{`the recorded effects were ["paid O-104"] instead of ["paid O-104" "mail about O-104"]`},
		onPGX(func(s *idempotencytest.Service, _ *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				if slices.Contains(s.Effects(), "paid "+handlertest.OrderID(msg)) { // asks the provider
					return nil
				}
				s.Effect(handlertest.OrderID(msg), "paid "+handlertest.OrderID(msg))
				var n int
				if err := tx.QueryRow(ctx, `select n from stock where sku = 'A'`).Scan(&n); err != nil {
					return err
				}
				s.Effect("mail "+handlertest.OrderID(msg), "mail about "+handlertest.OrderID(msg))
				return nil
			}
		}),
	},
	{
		"has no middleware",
		[]string{"the event was acked without being recorded as processed", "call Install before router.Run"},
		func(s *idempotencytest.Service) *message.Router {
			pool, _ := open(s)
			router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
			require.NoError(s, err)
			router.AddConsumerHandler("create-label", "orders", s.Broker, func(msg *message.Message) error {
				_, err := pool.Exec(msg.Context(), insertLabel, handlertest.OrderID(msg))
				return err
			})
			return router
		},
	},
	{
		"looks for the event ID in the wrong place",
		[]string{"the event was acked without being recorded as processed", `metadata "order_id" is not set`},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			router := s.Handle(store, idempotency.ConsumerHandler(createLabel), idempotency.WithKey(idempotency.MetadataKey("order_id")))
			poison, err := middleware.PoisonQueue(s.Broker, "dead")
			require.NoError(s, err)
			router.AddMiddleware(poison)
			return router
		},
	},
	{
		"reads another topic",
		[]string{handlertest.NotProcessed, "no handler subscribes to the event's topic"},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			s.Topic = "orders"
			return s.Handle(store, idempotency.ConsumerHandler(createLabel))
		},
	},
	{
		"has InstantAck",
		[]string{"acked before its transaction committed", "InstantAck"},
		func(s *idempotencytest.Service) *message.Router {
			_, store := open(s)
			router := s.Handle(store, idempotency.ConsumerHandler(createLabel))
			router.AddMiddleware(middleware.InstantAck)
			return router
		},
	},
	{
		"does not know the event",
		[]string{"nothing to test, because no rows changed"},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if msg.Metadata.Get("type") != "order.placed" {
				return nil
			}
			return createLabel(ctx, tx, msg)
		}),
	},
	{
		"calculates under a mutex",
		[]string{atOnce},
		plain(func(ctx context.Context, tx pgx.Tx, _ *message.Message) error {
			lock.Lock()
			defer lock.Unlock()
			return calculate(ctx, tx)
		}),
	},
	{
		"leaves a setting of the session",
		[]string{`the setting TimeZone is still "Asia/Tokyo"`},
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			if _, err := tx.Exec(ctx, `set timezone = 'Asia/Tokyo'`); err != nil {
				return err
			}
			return createLabel(ctx, tx, msg)
		}),
	},
	{
		"leaves a goroutine that sleeps for a minute", nil,
		onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
			return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
				time.AfterFunc(time.Minute, func() { _, _ = pool.Exec(context.Background(), handlertest.TakeStock) })
				return createLabel(ctx, tx, msg)
			}
		}),
	},
	{
		"calls something that the kit does not see", nil,
		plain(func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
			_ = os.WriteFile(filepath.Join(os.TempDir(), "idempotency-outside"), []byte(handlertest.OrderID(msg)), 0o600)
			return createLabel(ctx, tx, msg)
		}),
	},
	{"is broken for another kind of event", nil, withExpressOrders}, // see TestAnotherKindOfEvent
}

func createLabel(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
	_, err := tx.Exec(ctx, insertLabel, handlertest.OrderID(msg))
	return err
}

func calculate(ctx context.Context, tx pgx.Tx) error {
	var n int
	if err := tx.QueryRow(ctx, `select n from stock where sku = 'A'`).Scan(&n); err != nil {
		return err
	}
	_, err := tx.Exec(ctx, `update stock set n = $1 where sku = 'A'`, n-1)
	return err
}

var withExpressOrders = onPGX(func(_ *idempotencytest.Service, pool *pgxpool.Pool) handler {
	return func(ctx context.Context, tx pgx.Tx, msg *message.Message) error {
		if strings.HasPrefix(handlertest.OrderID(msg), "EXPRESS") {
			if _, err := pool.Exec(ctx, handlertest.TakeStock); err != nil {
				return err
			}
		}
		return createLabel(ctx, tx, msg)
	}
})

func TestAnotherKindOfEvent(t *testing.T) {
	t.Parallel()
	handlertest.RequireParts(t, handlertest.Find(t, server(t), withExpressOrders, handlertest.OrderPlaced("EXPRESS-1")), remains, handlertest.TakeStock)
}

func TestBrokenHandlers(t *testing.T) {
	t.Parallel()
	for _, b := range broken {
		t.Run(b.name, func(t *testing.T) {
			t.Parallel()

			finding := handlertest.Find(t, server(t), b.start, handlertest.OrderPlaced("O-104"))

			handlertest.RequireParts(t, finding, b.finds...)
		})
	}
}
