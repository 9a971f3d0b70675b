//go:build docs

package docs

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestRefusalGetsNoReplyByDefault(t *testing.T) {
	t.Parallel()
	r := newRegistry(t)
	backend, err := requestreply.NewPubSubBackend(r.config, requestreply.BackendPubsubJSONMarshaler[struct{}]{})
	require.NoError(t, err)
	r.start(t, requestreply.NewCommandHandler("register", backend, r.register))

	r.send(t, "C-1", "half")
	require.Equal(t, "0", r.replies(t))

	r.send(t, "C-2", "ann")
	require.Equal(t, "1", r.replies(t))
}

func TestRepeatedCommandRunsOnceAndGetsNoReply(t *testing.T) {
	t.Parallel()
	r := newRegistry(t)
	handler, err := replyingHandler(r.store.DB(), r.config.Publisher, r.config, r.register)
	require.NoError(t, err)
	r.start(t, handler)

	r.send(t, "C-1", "ann")
	r.send(t, "C-1", "ann")
	require.Equal(t, "1", r.replies(t))
	require.Equal(t, "ann", r.accounts(t))

	r.send(t, "C-2", "ann")
	require.Equal(t, "ann ann", r.accounts(t), "a new event ID runs the command again")
}

func TestRepeatingCallerReadsTheOutcome(t *testing.T) {
	t.Parallel()
	r := newRegistry(t)
	r.config.AckCommandErrors = true
	backend, err := requestreply.NewPubSubBackend(r.config, requestreply.BackendPubsubJSONMarshaler[struct{}]{})
	require.NoError(t, err)
	db := r.store.DB()
	r.start(t, requestreply.NewCommandHandler("register", backend, func(ctx context.Context, command *Register) error {
		refusal := allOrNothing(ctx, db, func() error { return r.register(ctx, command) })
		_, err := db.Exec(ctx, "insert into outcome values ($1, $2)", command.Name, refusal == nil)
		return errors.Join(refusal, err)
	}))

	for range 2 {
		r.send(t, "C-1", "ann")
		r.send(t, "C-2", "half")
	}

	require.Equal(t, "ann true, half false", query(t, r.pool, "select string_agg(name || ' ' || is_accepted, ', ' order by name) from outcome"))
	require.Equal(t, "ann", r.accounts(t))
	require.Equal(t, "2", r.replies(t))
}

// A registry is a service that answers commands through the outbox. Nobody forwards its replies, so the table has all of them.
type registry struct {
	pool   *pgxpool.Pool
	store  *postgres.Store
	router *message.Router
	broker *gochannel.GoChannel
	config requestreply.PubSubBackendConfig
}

func newRegistry(t *testing.T) *registry {
	t.Helper()
	pool := newPool(t, "create table account (name text); create table outcome (name text, is_accepted boolean)")
	store, err := postgres.Open(t.Context(), pool)
	require.NoError(t, err)
	router, broker := newRouter(t, store)
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	publisher, err := outbox.OpenPublisher(t.Context(), db, refusingPublisher{t}, outbox.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	poisonQueue, err := middleware.PoisonQueue(broker, "commands.dead")
	require.NoError(t, err)
	router.AddMiddleware(poisonQueue)
	return &registry{pool: pool, store: store, router: router, broker: broker, config: requestreply.PubSubBackendConfig{
		Publisher:              publisher,
		SubscriberConstructor:  func(requestreply.PubSubBackendSubscribeParams) (message.Subscriber, error) { return broker, nil },
		GenerateSubscribeTopic: func(requestreply.PubSubBackendSubscribeParams) (string, error) { return "replies", nil },
		GeneratePublishTopic:   func(requestreply.PubSubBackendPublishParams) (string, error) { return "replies", nil },
	}}
}

func (r *registry) start(t *testing.T, handler cqrs.CommandHandler) {
	t.Helper()
	addCommandHandler(t, r.router, r.broker, handler, cqrs.CommandProcessorConfig{})
	run(t, r.router)
}

// register refuses the name "half" after it has written the row.
func (r *registry) register(ctx context.Context, command *Register) error {
	_, err := r.store.DB().Exec(ctx, "insert into account values ($1)", command.Name)
	if err == nil && command.Name == "half" {
		return fmt.Errorf("the name %s is reserved", command.Name)
	}
	return err
}

// send returns when the command has been acked.
func (r *registry) send(t *testing.T, eventID, name string) {
	t.Helper()
	msg, err := cqrs.JSONMarshaler{}.Marshal(Register{name})
	require.NoError(t, err)
	msg.Metadata.Set(idempotency.EventIDMetadata, eventID)
	require.NoError(t, r.broker.Publish("orders", msg))
}

func (r *registry) replies(t *testing.T) string {
	t.Helper()
	return query(t, r.pool, "select count(*)::text from idempotency_outbox")
}

func (r *registry) accounts(t *testing.T) string {
	t.Helper()
	return query(t, r.pool, "select string_agg(name, ' ') from account")
}
