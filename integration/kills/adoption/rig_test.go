package adoption_test

import (
	"context"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/amqpmessage"
	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// settings describe one process of the shop.
type settings struct {
	Form, Schema string
	// Each ID begins with its handler, or with "http". If it goes on with the name of a point, the fault strikes there.
	IDs []string
}

func (s settings) queue(handler string) string { return s.Schema + "." + handler }

// rig sends one event at a time to the shop, and lets it come to rest in between. So a fault meets only the event that it is meant for.
type rig struct {
	settings
	pool       *pgxpool.Pool
	broker     message.Publisher
	subscriber message.Subscriber
	background sync.WaitGroup
	// markers has a channel for each marker that is on its way.
	markers sync.Map
	// current is the ID of the event that this process has sent last. A redelivered event of an earlier process meets no fault.
	current atomic.Value
}

func (s settings) Serve(ctx context.Context, _ killtest.Random) error {
	database := killtest.Must(pgxpool.ParseConfig(os.Getenv("IDEMPOTENCY_POSTGRES_URL")))
	database.ConnConfig.RuntimeParams["search_path"] = s.Schema
	// Watermill's subscriber fetches one message at a time, which drain relies on.
	config := amqp.NewDurableQueueConfig(os.Getenv("IDEMPOTENCY_AMQP_URL"))
	r := &rig{
		settings: s, pool: killtest.Must(pgxpool.NewWithConfig(ctx, database)),
		broker: killtest.Must(amqpmessage.NewPublisher(config)), subscriber: killtest.Must(amqp.NewSubscriber(config, nil)),
	}
	router := killtest.Must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))
	router.AddMiddleware(r.middleware)
	return runShop(ctx, r, r.pool, router)
}

func (r *rig) middleware(next message.HandlerFunc) message.HandlerFunc {
	return func(msg *message.Message) ([]*message.Message, error) {
		if len(msg.Payload) == 0 {
			if arrived, ok := r.markers.LoadAndDelete(msg.UUID); ok {
				close(arrived.(chan struct{}))
			}
			return nil, nil
		}
		produced, err := next(msg)
		// A follow-up message has the payload of its order, but another UUID.
		r.reach("before its ack", msg.UUID)
		return produced, err
	}
}

func (r *rig) sendEvents(ctx context.Context, router *message.Router, serveHTTP func(ctx context.Context, id string) error) {
	<-router.Running()
	r.rest(ctx)
	for _, id := range r.IDs {
		r.current.Store(id)
		if handler, _, _ := strings.Cut(id, " "); handler == "http" {
			killtest.Must(id, serveHTTP(ctx, id))
		} else {
			killtest.Must(id, r.broker.Publish(r.queue(handler), message.NewMessage(id, []byte(id))))
		}
		r.rest(ctx)
	}
	awaitKill("rest")
}

// rest returns when all messages are acked, and no goroutine or outbox has work left.
func (r *rig) rest(ctx context.Context) {
	r.drain(handlers...)
	r.background.Wait()
	for r.Form == guided && killtest.Must(r.pool.Exec(ctx, "select from idempotency_outbox")).RowsAffected() > 0 {
		<-time.After(10 * time.Millisecond)
	}
	r.drain("ship")
}

// drain sends a marker through the queue of each handler. When that arrives, the broker has the acks of all earlier messages.
func (r *rig) drain(handlers ...string) {
	for _, handler := range handlers {
		marker, arrived := message.NewMessage(watermill.NewUUID(), nil), make(chan struct{})
		r.markers.Store(marker.UUID, arrived)
		killtest.Must(marker, r.broker.Publish(r.queue(handler), marker))
		<-arrived
	}
}

// isDue reports true once for the event that is meant for a point, and reports the hit to the test.
func (r *rig) isDue(point, id string) bool {
	isDue := strings.HasSuffix(id, point) && r.current.CompareAndSwap(id, "")
	if isDue {
		killtest.Report("hit", id)
	}
	return isDue
}

// reach stops at a point until the kill, if the event is meant for it.
func (r *rig) reach(point, id string) {
	if r.isDue(point, id) {
		awaitKill(point)
	}
}

// mayCut ends a session as a restart of the database does. A kill cannot show the harm of a throttle, because it empties the memory.
func (r *rig) mayCut(ctx context.Context, session int, id string) {
	if r.isDue("with a cut connection", id) {
		admin := killtest.Must(pgx.ConnectConfig(ctx, r.pool.Config().ConnConfig))
		killtest.Must(admin.Exec(ctx, "select pg_terminate_backend($1, 120000)", session))
		// The broken connection must not fail a later event.
		r.pool.Reset()
	}
}

func awaitKill(point string) {
	for _, mistake := range idempotency.WiringMistakes() {
		killtest.Report("mistake", mistake)
	}
	killtest.Report("waits", point)
	select {}
}
