//go:build docs

package docs

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/components/requeuer"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/XSAM/otelsql"
	pgx "github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jmoiron/sqlx"
	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"
	"go.opentelemetry.io/otel/trace"
	"gorm.io/gorm"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// The manual describes these functions in words. They're written out here, so that the tests can
// check its advice.

func newStore(ctx context.Context, pool *pgxpool.Pool) (*postgres.Store, error) {
	return postgres.Open(ctx, pool)
}

func newMiddleware(store *postgres.Store) (*idempotency.Middleware, error) {
	return idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."))
}

func newIdempotentRouter(idem *idempotency.Middleware) *message.Router {
	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	idem.Install(router)
	return router
}

// connectExisting takes the config that the service already uses.
func connectExisting(config amqp.Config, logger watermill.LoggerAdapter) (message.Publisher, message.Subscriber, error) {
	config.Marshaler = amqpmessage.Marshaler{}

	publisher, err := amqpmessage.NewPublisher(config)
	if err != nil {
		return nil, nil, err
	}
	subscriber, err := amqp.NewSubscriber(config, logger)
	if err != nil {
		return nil, nil, err
	}
	return publisher, subscriber, nil
}

// replayDeadLetters runs until ctx is canceled, then closes deadLetters.
func replayDeadLetters(ctx context.Context, deadLetters message.Subscriber, from, to string, publisher message.Publisher) error {
	returns, err := requeuer.NewRequeuer(requeuer.Config{
		Subscriber:     deadLetters,
		SubscribeTopic: from,
		Publisher:      publisher,
		GeneratePublishTopic: func(p requeuer.GeneratePublishTopicParams) (string, error) {
			// Messages dead-lettered by RabbitMQ itself don't have this metadata, so use one dead-letter queue per topic.
			return cmp.Or(p.Message.Metadata.Get(middleware.PoisonedTopicKey), to), nil
		},
	}, watermill.NewSlogLogger(nil))
	if err != nil {
		return err
	}
	return returns.Run(ctx)
}

func consumeOrders(ctx context.Context, sqlDB *sql.DB, subscriber message.Subscriber, publisher message.Publisher,
	createLabel func(ctx context.Context, db *sql.DB, payload []byte) error,
) error {
	store, err := sqlstore.Open(ctx, sqlDB, sqlstore.PostgreSQL(), sqlstore.WithStatementRollback("shipping.create-label"))
	if err != nil {
		return err
	}
	idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix("shipping."), idempotency.WithRetries(0))
	if err != nil {
		return err
	}
	poisonQueue, err := middleware.PoisonQueue(publisher, "orders.dead")
	if err != nil {
		return err
	}

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	handler := router.AddConsumerHandler("create-label", "orders", subscriber, func(msg *message.Message) error {
		if err := createLabel(msg.Context(), store.DB(), msg.Payload); err != nil {
			slog.Error("can't create the label", "error", err)
		}
		return nil
	})
	handler.AddMiddleware(poisonQueue, oneAtATime())
	idem.Install(router, "create-label")
	return router.Run(ctx)
}

func serveUntilSignal(pool *pgxpool.Pool, idem *idempotency.Middleware, pub message.Publisher, sub message.Subscriber) error {
	defer pool.Close()
	defer sub.Close()

	// Give this context to your clients and background workers. It outlives the router.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	publisher, err := outbox.Open(ctx, idem, pub)
	if err != nil {
		return err
	}
	defer publisher.Shutdown() // This also closes the broker's publisher.

	router := message.NewDefaultRouter(watermill.NewSlogLogger(nil))
	idem.Install(router)
	addHandlers(ctx, router, sub, publisher) // your own code

	untilSignal, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	return router.Run(untilSignal)
}

// newPoisonQueue takes the context that you pass to router.Run.
func newPoisonQueue(ctx context.Context, publisher message.Publisher) (message.HandlerMiddleware, error) {
	return middleware.PoisonQueueWithFilter(publisher, "orders.dead", func(error) bool { return ctx.Err() == nil })
}

func process(ctx context.Context, handle message.HandlerFunc, eventID string, payload []byte) error {
	msg := message.NewMessageWithContext(ctx, eventID, payload)
	_, err := handle(msg)
	select {
	case <-msg.Nacked():
		return errors.New("not processed, because the service stops or the database is down; let the broker redeliver the event")
	default:
		return err
	}
}

func kafkaPosition(msg *message.Message) (string, error) {
	ctx := msg.Context()
	partition, hasPartition := kafka.MessagePartitionFromCtx(ctx)
	offset, hasOffset := kafka.MessagePartitionOffsetFromCtx(ctx)
	if !hasPartition || !hasOffset {
		return "", idempotency.ErrMissingKey
	}
	return fmt.Sprintf("%s/%d/%d", message.SubscribeTopicFromCtx(ctx), partition, offset), nil
}

func tenantEventID(msg *message.Message) (string, error) {
	tenant, id := msg.Metadata.Get("tenant"), cmp.Or(msg.Metadata.Get(idempotency.EventIDMetadata), msg.UUID)
	if tenant == "" || id == "" { // Without this check, a tenant's events with no ID would all share one event ID.
		return "", idempotency.ErrMissingKey
	}
	return tenant + "/" + id, nil
}

func lockOrder(ctx context.Context, db postgres.Pool, orderID string) error {
	_, err := db.Exec(ctx, "select from orders where id = $1 for update", orderID)
	return err
}

func wrap(inTx message.HandlerMiddleware, handle message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
	wrapped := inTx(func(msg *message.Message) ([]*message.Message, error) { return nil, handle(msg) })
	return func(msg *message.Message) error {
		defer msg.SetContext(msg.Context()) // Restore the context so later code doesn't use the finished transaction.
		_, err := wrapped(msg)
		return err
	}
}

func onHandle(inTx message.HandlerMiddleware) cqrs.EventProcessorOnHandleFn {
	return func(p cqrs.EventProcessorOnHandleParams) error {
		return wrap(inTx, func(msg *message.Message) error { return p.Handler.Handle(msg.Context(), p.Event) })(p.Message)
	}
}

func countLabel(ctx context.Context, db postgres.Pool) {
	err := pgx.BeginFunc(ctx, db, func(savepoint pgx.Tx) error {
		_, err := savepoint.Exec(ctx, "update statistics set labels = labels + 1")
		return err
	})
	if err != nil {
		slog.WarnContext(ctx, "statistics are incomplete", "error", err)
	}
}

func addMember(ctx context.Context, db *sql.DB, invite func(context.Context, string) error, name string) error {
	if err := invite(ctx, name); err != nil && !errors.Is(err, errAlreadyMember) {
		return err
	}
	_, err := db.ExecContext(ctx, "insert into member (name) values ($1) on conflict do nothing", name)
	return err
}

func setPrice(ctx context.Context, db postgres.Pool, cache *sync.Map, sku string, cents int) error {
	if _, err := db.Exec(ctx, "update price set cents = $2 where sku = $1", sku, cents); err != nil {
		return err
	}
	cache.Delete(sku)
	err := idempotency.AfterCommit(ctx, func(context.Context) error { cache.Delete(sku); return nil })
	if errors.Is(err, idempotency.ErrNoTx) { // We weren't called from a protected handler.
		return nil
	}
	return err
}

func cancelIfUnpaid(db postgres.Pool, msg *message.Message) error {
	const cancel = "update orders set status = 'canceled' where id = $1 and status = 'unpaid'"
	_, err := db.Exec(msg.Context(), cancel, string(msg.Payload))
	return err
}

func setDeadline(ctx context.Context, db postgres.Pool, publisher message.Publisher, orderID string, due time.Time) error {
	due = due.Truncate(time.Second) // The column and the metadata must hold exactly the same time.
	if _, err := db.Exec(ctx, "update orders set pay_by = $2 where id = $1", orderID, due); err != nil {
		return err
	}

	role := fmt.Sprint("payment-deadline/", orderID, "/", due.Unix()) // Each due time needs its own event ID.
	deadline := message.NewMessageWithContext(ctx, watermill.NewUUID(), []byte(orderID))
	deadline.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(ctx, role))
	deadline.Metadata.Set("due", due.Format(time.RFC3339))
	delay.Message(deadline, delay.Until(due))
	return publisher.Publish("payment-deadlines", deadline)
}

func cancelIfStillDue(db postgres.Pool, msg *message.Message) error {
	due, err := time.Parse(time.RFC3339, msg.Metadata.Get("due"))
	if err != nil {
		return idempotency.Permanent(err)
	}

	const cancel = "update orders set status = 'canceled' where id = $1 and status = 'unpaid' and pay_by = $2"
	_, err = db.Exec(msg.Context(), cancel, string(msg.Payload), due)
	return err
}

func retryLater(publisher message.Publisher, msg *message.Message, cause error) error {
	retries, _ := strconv.Atoi(msg.Metadata.Get("retries")) // The original event has no count, which gives 0.
	if retries >= 5 {
		return idempotency.Permanent(fmt.Errorf("giving up after %d retries: %w", retries, cause))
	}

	again := msg.CopyWithContext() // The handler's context makes the copy part of its transaction.
	again.UUID = watermill.NewUUID()
	again.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(msg.Context(), "retry"))
	again.Metadata.Set("retries", strconv.Itoa(retries+1))
	delay.Message(again, delay.For(10*time.Minute))
	return publisher.Publish("label-retries", again)
}

func publishTomorrow(ctx context.Context, bus *cqrs.EventBus, event any) error {
	return bus.Publish(delay.WithContext(ctx, delay.For(24*time.Hour)), event)
}

func replyingHandler(db postgres.Pool, publisher message.Publisher, config requestreply.PubSubBackendConfig, register func(context.Context, *Register) error) (cqrs.CommandHandler, error) {
	config.Publisher, config.AckCommandErrors = publisher, true
	config.ModifyNotificationMessage = func(reply *message.Message, _ requestreply.PubSubBackendOnCommandProcessedParams) error {
		reply.Metadata.Set(idempotency.EventIDMetadata, idempotency.OutgoingID(reply.Context(), "reply"))
		return nil
	}
	backend, err := requestreply.NewPubSubBackend(config, requestreply.BackendPubsubJSONMarshaler[struct{}]{})
	if err != nil {
		return nil, err
	}
	return requestreply.NewCommandHandler("register", backend, func(ctx context.Context, command *Register) error {
		return allOrNothing(ctx, db, func() error { return register(ctx, command) })
	}), nil
}

func ignore[Event any]() cqrs.GroupEventHandler {
	return cqrs.NewGroupEventHandler(func(context.Context, *Event) error { return nil })
}

func repositories(store *sqlstore.Store) (*sqlx.DB, *bun.DB, *entsql.Driver) {
	db := store.DB()
	return sqlx.NewDb(db, "pgx"), bun.NewDB(db, pgdialect.New()), entsql.OpenDB(dialect.Postgres, db)
}

func saveOrder(orm *gorm.DB, msg *message.Message) error {
	return orm.WithContext(msg.Context()).Create(&Order{ID: string(msg.Payload)}).Error
}

func hasParentSpan(ctx context.Context, _ otelsql.Method, _ string, _ []driver.NamedValue) bool {
	return trace.SpanContextFromContext(ctx).IsValid()
}

func TestParcelIsStored(t *testing.T) {
	db, err := sql.Open("sqlite", t.TempDir()+"/db?_pragma=journal_mode(WAL)&_pragma=busy_timeout(5000)&_txlock=immediate")
	require.NoError(t, err)
	t.Cleanup(func() { db.Close() })
	_, err = db.Exec("create table parcel (order_id text)")
	require.NoError(t, err)
	store, err := sqlstore.Open(t.Context(), db, sqlstore.SQLite())
	require.NoError(t, err)
	broker := idempotencytest.NewBroker(t, store)
	router, err := newParcelRouter(t.Context(), store, broker, broker, sqlParcels{store.DB()})
	require.NoError(t, err)
	broker.Start(router)

	broker.Deliver("orders", message.NewMessage("1", []byte("O-104")))

	var orderID string
	require.NoError(t, db.QueryRow("select order_id from parcel").Scan(&orderID))
	require.Equal(t, "O-104", orderID)
	require.Len(t, broker.Published("parcels"), 1)
}
