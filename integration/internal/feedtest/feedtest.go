// Package feedtest checks what the middleware decides for the subscribers from the NewPubSub functions: whether a handler may
// have a new consumer group or queue, and how many events it gets at once.
package feedtest

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/shards"
)

const (
	month = 30 * 24 * time.Hour

	countRecords = "select count(*) from idempotency_change where action = 'idempotency: topic reader'"
)

// Run runs the scenarios with each driver.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()
	drivers.WithWAL().Run(t, dbtest.Scenarios{
		"OwnSubscriber":   testOwnSubscriber,
		"LostFeed":        testLostFeed,
		"ExpiredClaims":   testExpiredClaims,
		"Rename":          testRename,
		"ChangedPrefix":   testChangedPrefix,
		"Adoption":        testAdoption,
		"AnotherInstance": testAnotherInstance,
		"Shards":          testShards,
		"Limits":          testLimits,
		"Binding":         testBinding,
	})
	drivers.Only("pgxpool").Run(t, dbtest.Scenarios{"NoAuditLog": testNoAuditLog})
}

func setup(t *testing.T, d dbtest.Driver) (*broker, dbtest.Subject) {
	t.Helper()
	s := d.OpenSmall(t, 8)
	b := &broker{T: t, store: s.Store}
	if d.Is("pgxpool") {
		b.store = s.OpenPgxStore(t, pgtest.Config(t, 8))
	}
	return b, s
}

func testOwnSubscriber(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	r := shipping("label")
	r.hasOwnSubscriber = true
	b.requireStarts(r)

	r.hasOwnSubscriber = false
	b.requireRefused(r, "keep that subscriber")
	r.startAfresh = []string{"shipping.label"}
	b.requireStarts(r)
	r.startAfresh = nil
	b.requireStarts(r)

	b.isQueue = true
	b.feeds.Clear()
	b.requireRefused(r, "miss the events that are waiting")
}

func testLostFeed(t *testing.T, d dbtest.Driver) {
	b, s := setup(t, d)
	b.requireStarts(shipping("label"))

	_, err := s.Purge(t.Context(), "shipping.label", time.Nanosecond)
	require.NoError(t, err)
	b.requireStarts(shipping("label"))
	b.feeds.Clear()

	b.requireStarts(shipping("label"))
	require.Equal(t, 1, dbtest.SelectInt(t, s.Pool, countRecords))
}

func testExpiredClaims(t *testing.T, d dbtest.Driver) {
	b, s := setup(t, d)
	r := shipping("label")
	r.options = []idempotency.Option{idempotency.WithRetention(month)}
	b.oldestEvent = time.Now().Add(-2 * month)
	b.requireStarts(r)

	// The handler is too young to have lost a claim.
	b.feeds.Clear()
	b.requireStarts(r)

	// A group that existed before its record may be of any age.
	dbtest.ExecuteAll(t, s.Pool, "delete from idempotency_change")
	b.requireStarts(r)
	await.True(t, func() bool { return dbtest.SelectInt(t, s.Pool, countRecords) == 1 || b.run(r) != nil })
	b.feeds.Clear()
	b.requireRefused(r, "WithRetention")

	guarded := shipping("label")
	now := func(*message.Message, string) (time.Time, error) { return time.Now(), nil }
	guarded.options = []idempotency.Option{idempotency.WithRetention(month), idempotency.WithReplayHorizon(month, now)}
	b.requireStarts(guarded)

	b.feeds.Clear()
	b.oldestEvent = time.Now().Add(-month / 2)
	b.requireStarts(r)
}

func testRename(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	b.requireStarts(shipping("label"))
	b.requireStarts(shipping("label", "count", "notify"))

	renamed := shipping("create-label", "count", "notify")
	b.requireRefused(renamed, `WithSubscriberIDs(map[string]string{"create-label": "shipping.label"})`)

	renamed.handlers = append(renamed.handlers, "invoice")
	renamed.options = []idempotency.Option{idempotency.WithSubscriberIDs(map[string]string{"create-label": "shipping.label"})}
	b.requireStarts(renamed)

	renamed.prefix = "delivery."
	renamed.options = []idempotency.Option{idempotency.WithSubscriberIDs(map[string]string{"create-label": "delivery.label"})}
	b.requireRefused(renamed, `the prefix "shipping."`)
}

func testChangedPrefix(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	b.requireStarts(shipping("label", "count"))
	b.requireStarts(release{prefix: "billing.", handlers: []string{"invoice", "charge"}, hasOwnSubscriber: true})

	b.requireRefused(release{prefix: "delivery.", handlers: []string{"label", "count"}}, `the prefix "shipping."`)
	b.requireRefused(release{prefix: "payments.", handlers: []string{"invoice", "charge"}}, `the prefix "billing."`)

	// These are other services, although their handlers' names or their prefixes overlap.
	b.requireStarts(release{prefix: "stats.", handlers: []string{"count"}})
	b.requireStarts(release{prefix: "ship", handlers: []string{"track"}})
}

func testAdoption(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	b.feeds.Store("shipping", true)
	b.feeds.Store("billing-invoice", true)

	b.requireRefused(shipping("label"), `the consumer group "shipping" reads this topic`)
	b.requireRefused(release{prefix: "billing.", handlers: []string{"invoice"}}, `"billing-invoice"`)
	b.requireStarts(release{prefix: "stats.", handlers: []string{"count"}})

	// Once the service has moved, its old group says nothing about a new handler.
	b.feeds.Store("shipping.label", true)
	b.requireStarts(shipping("label"))
	b.requireStarts(shipping("label", "notify"))
}

func testAnotherInstance(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	r := shipping("label")
	r.options = []idempotency.Option{idempotency.WithRetention(month)}
	b.onMissing = func() { b.requireStarts(r) }

	b.requireStarts(r)
}

func testNoAuditLog(t *testing.T, d dbtest.Driver) {
	s := d.Open(t)
	role := "feedtest_" + rand.Text()
	dbtest.ExecuteAll(t, s.Pool, "create role "+role, "grant usage on schema "+s.Schema+" to "+role,
		"grant all on all tables in schema "+s.Schema+" to "+role, "revoke all on idempotency_change from "+role)
	t.Cleanup(func() {
		_, err := s.Pool.ExecContext(context.WithoutCancel(t.Context()), "drop owned by "+role+"; drop role "+role)
		require.NoError(t, err)
	})
	config := pgtest.Config(t, 4)
	config.ConnConfig.RuntimeParams["role"] = strings.ToLower(role)
	b := &broker{T: t, store: s.OpenPgxStore(t, config)}

	// Only the broker can tell that the claims are another instance's.
	b.onMissing = func() { b.requireStarts(shipping("label")) }
	b.requireStarts(shipping("label"))

	b.requireRefused(shipping("create-label"), "WithSubscriberIDs")
	require.Zero(t, dbtest.SelectInt(t, s.Pool, countRecords))
}

func testShards(t *testing.T, d dbtest.Driver) {
	first, second := d.OpenSmall(t, 16), d.OpenSmall(t, 8)
	store, err := shards.New(map[string]shards.Shard{"a": first.Store, "b": second.Store}, func(string) string { return "b" })
	require.NoError(t, err)
	b := &broker{T: t, store: store}
	b.requireStarts(shipping("label"))

	b.feeds.Clear()
	b.requireStarts(shipping("label"))
	b.requireRefused(shipping("create-label"), "WithSubscriberIDs")

	sub := b.newSubscriber(0)
	router := b.newRouter(idempotency.WithSubscriberPrefix("billing."))
	router.AddConsumerHandler("charge", "payments", sub, ignore)
	stop, err := b.start(router)
	require.NoError(t, err)
	stop()
	require.Equal(t, concurrencyOfEight(d), cap(sub.limits["billing.charge"].Slots))
}

func testLimits(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	kafka, rabbitMQ, configured := b.newSubscriber(0), b.newSubscriber(0), b.newSubscriber(40)
	first := b.newRouter(idempotency.WithSubscriberPrefix("a."))
	first.AddConsumerHandler("label", "orders", kafka, ignore)
	idempotency.AddBatchHandler(first, "views", "views", kafka, func([]*message.Message) error { return nil })
	first.AddConsumerHandler("one", "one", configured, ignore)
	first.AddConsumerHandler("two", "two", configured, ignore)
	second := b.newRouter(idempotency.WithSubscriberPrefix("b."))
	second.AddConsumerHandler("charge", "payments", rabbitMQ, ignore)

	for _, router := range []*message.Router{first, second} {
		stop, err := b.start(router)
		require.NoError(t, err)
		t.Cleanup(stop)
	}

	require.Equal(t, concurrencyOfEight(d), cap(kafka.limits["a.label"].Slots))
	require.Same(t, kafka.limits["a.label"], rabbitMQ.limits["b.charge"])
	require.Equal(t, 256, cap(kafka.limits["a.views"].Slots))
	require.Equal(t, 40, cap(configured.limits["a.one"].Slots))
	require.Same(t, configured.limits["a.one"], configured.limits["a.two"])
}

// concurrencyOfEight returns the default limit for a pool of eight connections.
func concurrencyOfEight(d dbtest.Driver) int {
	if d.Is("SQLite") {
		return 2
	}
	return 5
}

func testBinding(t *testing.T, d dbtest.Driver) {
	b, _ := setup(t, d)
	sub := b.newSubscriber(0)
	requests := gochannel.NewGoChannel(gochannel.Config{}, nil)
	replyErr := make(chan error, 1)
	first := b.newRouter(idempotency.WithSubscriberPrefix("a."))
	first.AddConsumerHandler("label", "orders", sub, ignore)
	first.AddConsumerHandler("ask", "requests", requests, func(msg *message.Message) error {
		replyErr <- dbtest.ErrorOf(sub.Subscribe(msg.Context(), "replies"))
		return nil
	})
	stop, err := b.start(first)
	require.NoError(t, err)
	defer stop()

	require.NoError(t, requests.Publish("requests", message.NewMessage("1", nil)))
	require.ErrorContains(t, await.Receive(t, replyErr), `handler "ask" opened a subscription of its own`)

	second := b.newRouter(idempotency.WithSubscriberPrefix("b."))
	second.AddConsumerHandler("charge", "payments", sub, ignore)
	_, err = b.start(second)
	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.ErrorContains(t, err, "once for each router")
}
