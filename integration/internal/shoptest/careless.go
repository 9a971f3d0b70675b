package shoptest

import (
	"context"
	"database/sql"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

var (
	carelessDeployments = flag.Int("deployments", 4, "how often the service with careless handlers is deployed")
	hasControl          = flag.Bool("control", false, "also print what careless handlers lose without the library")
)

const (
	// Each deployment gets two events for each of the four careless handlers.
	eventsPerDeployment = 8
	followers           = 10
	carelessWork        = 20 * time.Millisecond
)

// CarelessDeployments shuts a service down while its handlers run. They send an email, and hide the errors of their further work.
// parallel is an adapter that delivers several events at once.
func CarelessDeployments(t *testing.T, serial, parallel Adapter) {
	t.Helper()
	run := func(a Adapter, wiring string) {
		t.Run(a.Name+"/"+wiring, func(t *testing.T) {
			t.Parallel()
			got := deployCarelessly(t, a, wiring)
			t.Logf("%d deployments: %+v", *carelessDeployments, got)
			if wiring != "NoLibrary" {
				require.Zero(t, got)
			}
		})
	}
	run(serial, "Install")
	run(serial, "Middleware")
	run(parallel, "Install")
	run(parallel, "Batches")
	if *hasControl {
		run(serial, "NoLibrary")
		run(parallel, "NoLibrary")
	}
}

type harm struct{ LostRows, DoubledRows, LostMessages, DoubledEmails int }

// careless is a service with its surroundings.
type careless struct {
	*Shop
	wiring           string
	db               *sql.DB
	publisher        message.Publisher
	customers        *httptest.Server
	emails, messages tally
	running, batches atomic.Int64
	// stall is locked while the work of all handlers is delayed.
	stall sync.RWMutex
}

func deployCarelessly(t *testing.T, a Adapter, wiring string) harm {
	t.Helper()
	c := &careless{Shop: Setup(t, a, func(p *Place) { p.Repository = "GORM" }), wiring: wiring}
	store, ok := c.Store.(*sqlstore.Store)
	require.True(t, ok)
	c.db = store.DB()
	c.customers = httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { c.work(carelessWork) }))
	defer c.customers.Close()
	events := EventIDs(eventsPerDeployment * *carelessDeployments)

	for n := range *carelessDeployments {
		c.Order(t, events[n*eventsPerDeployment:][:eventsPerDeployment]...)
		c.serve(t, n%2 == 0, func(begun <-chan struct{}) {
			for range 2 + rand.N(4) {
				await.Receive(t, begun)
			}
			<-time.After(rand.N(carelessWork))
			// Some handlers must outlast the second that kafkamessage.Parallel gives them by itself.
			if n%3 == 0 {
				c.stall.Lock()
				time.AfterFunc(1200*time.Millisecond, c.stall.Unlock)
			}
		})
	}
	for isLeft := true; isLeft; isLeft = c.Unacked(t, c.Orders) > 0 {
		c.serve(t, false, func(<-chan struct{}) {
			await.True(t, func() bool {
				return int(c.emails.distinct.Load()) == len(events) && c.Unacked(t, c.Orders) == 0 && c.running.Load() == 0 &&
					c.Count(t, "select count(*) from idempotency_outbox") == 0
			})
		})
	}

	require.Equal(t, wiring == "Batches", c.batches.Load() > 0)
	rows := len(c.Effects(t))
	return harm{
		LostRows: len(events) - rows, DoubledRows: c.Count(t, "select count(*) from effect") - rows,
		LostMessages: len(events)/4*(followers+1) - int(c.messages.distinct.Load()), DoubledEmails: int(c.emails.repeated.Load()),
	}
}

// serve runs an instance until a function returns, whose channel gets a value for each event that begins.
func (c *careless) serve(t *testing.T, usesClose bool, until func(begun <-chan struct{})) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	router, subscriber := c.NewRouter(t).Router, c.Subscriber(t, c.Orders)
	idem, err := idempotency.New(c.Store, idempotency.WithSubscriberPrefix(""), Quiet)
	require.NoError(t, err)
	// Without the middleware, this publisher passes each message on at once.
	publisher, err := outbox.OpenPublisher(ctx, c.db, &c.messages, outbox.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)
	publisher.Start(t.Context(), nil)
	c.publisher = publisher
	begun := make(chan struct{}, eventsPerDeployment)
	handle := func(msg *message.Message) error {
		select {
		case begun <- struct{}{}:
		default:
		}
		return c.handle(msg.Context(), msg.UUID)
	}
	if c.wiring == "Batches" {
		idempotency.AddBatchHandler(router, "notify", c.Orders, subscriber, func(msgs []*message.Message) (err error) {
			c.batches.Add(int64(len(msgs) - 1))
			for i := 0; i < len(msgs) && err == nil; i++ {
				err = handle(msgs[i])
			}
			return err
		})
	} else {
		router.AddConsumerHandler("notify", c.Orders, subscriber, handle)
	}
	switch c.wiring {
	case "Middleware":
		router.AddMiddleware(idem.Middleware)
	case "Install", "Batches":
		idem.Install(router)
	}
	done := make(chan error, 1)
	go func() { done <- router.Run(ctx) }()
	<-router.Running()

	if until(begun); usesClose {
		require.NoError(t, router.Close())
	}
	stop()
	require.NoError(t, <-done)
	require.NoError(t, publisher.Shutdown())
	require.NoError(t, subscriber.Close())
}

// handle owes each event one email and one row.
func (c *careless) handle(ctx context.Context, id string) error {
	c.running.Add(1)
	defer c.running.Add(-1)
	c.emails.add(id)
	switch n, _ := strconv.Atoi(id); n % 4 {
	case 0:
		return c.fanOut(ctx, id)
	case 1:
		c.work(carelessWork)
		_ = c.Write(ctx, "audit", id)
		return c.publisher.Publish("done", message.NewMessageWithContext(ctx, id, nil))
	case 2:
		c.work(carelessWork)
		_ = c.Write(ctx, "label", id)
	default:
		if c.knowsCustomer(ctx) {
			return c.Write(ctx, "invoice", id)
		}
	}
	return nil
}

func (c *careless) work(d time.Duration) {
	<-time.After(d)
	c.stall.RLock()
	defer c.stall.RUnlock()
}

func (c *careless) fanOut(ctx context.Context, id string) error {
	if err := c.Write(ctx, "post", id); err != nil {
		return err
	}
	rows, err := c.db.QueryContext(ctx, "select generate_series(1, $1::int)", followers) //nolint:rowserrcheck // That is the handler's fault.
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()
	for n := 0; err == nil && rows.Next(); n++ {
		c.work(carelessWork / followers)
		err = c.publisher.Publish("followers", message.NewMessageWithContext(ctx, fmt.Sprint(id, "/", n), nil))
	}
	return err
}

func (c *careless) knowsCustomer(ctx context.Context) bool {
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, c.customers.URL, nil)
	response, err := c.customers.Client().Do(request)
	return err == nil && response.Body.Close() == nil
}

// tally counts IDs. As a publisher, it counts the UUIDs of messages.
type tally struct {
	seen               sync.Map
	distinct, repeated atomic.Int64
}

func (t *tally) add(id string) {
	if _, isRepeat := t.seen.LoadOrStore(id, true); isRepeat {
		t.repeated.Add(1)
	} else {
		t.distinct.Add(1)
	}
}

func (t *tally) Publish(_ string, messages ...*message.Message) error {
	for _, msg := range messages {
		t.add(msg.UUID)
	}
	return nil
}

func (*tally) Close() error { return nil }
