package backgroundtest

import (
	"context"
	"crypto/rand"
	"database/sql/driver"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// startupCost is what the database had to do for a startup.
type startupCost struct {
	// statements includes those that begin, configure and end a transaction.
	statements int

	// rows counts the rows that queries returned, and mentions how often a statement or its
	// arguments named a handler. Work that covers every handler shows up in one of the two.
	rows     int
	mentions int
}

func testStartupIsLinear(t *testing.T, d dbtest.Driver) {
	const few, many = 4, 40

	small, large := measureStartups(t, d, few), measureStartups(t, d, many)

	for phase, cost := range large {
		t.Logf("%s: %+v with %d handlers, %+v with %d", phase, small[phase], few, cost, many)
		require.LessOrEqual(t, cost.statements-small[phase].statements, 10*(many-few), phase)
		require.LessOrEqual(t, cost.rows-small[phase].rows, 10*(many-few), phase)
		require.LessOrEqual(t, cost.mentions-small[phase].mentions, 10*(many-few), phase)
	}
}

// measureStartups starts a service with n handlers on empty tables, and then twice more.
func measureStartups(t *testing.T, d dbtest.Driver, n int) map[string]startupCost {
	t.Helper()
	db, prefix := open(t, d), rand.Text()

	// Half of the handlers have no claims at the first restart, which makes them look for a rename.
	return map[string]startupCost{
		"first start":                measureStartup(t, db, prefix, n, n/2),
		"restart with idle handlers": measureStartup(t, db, prefix, n, n),
		"restart":                    measureStartup(t, db, prefix, n, n),
	}
}

// measureStartup starts n handlers, and includes the jobs that start with a handler's first event,
// which the first busy handlers get.
func measureStartup(t *testing.T, db *database, prefix string, n, busy int) startupCost {
	t.Helper()
	var (
		mu   sync.Mutex // guards cost and sign
		cost startupCost
		sign = 1
		log  logtest.Log
	)
	observe := func(text string, args []driver.NamedValue, rows int) {
		mu.Lock()
		defer mu.Unlock()

		// Other tests' schemas come and go, and a handler without claims looks into each.
		if db.isAboutOtherSchemas(text) {
			return
		}
		cost.rows += sign * rows
		if rows == 0 {
			cost.statements += sign * (1 + strings.Count(text, ";"))
			cost.mentions += sign * strings.Count(fmt.Sprint(text, args), prefix)
		}
	}

	idem, err := idempotency.New(db.Store, idempotency.WithSubscriberPrefix(prefix), idempotency.WithPause(),
		idempotency.WithRetention(30*day), idempotency.WithLogger(log.Logger()))
	require.NoError(t, err)

	router := message.NewDefaultRouter(watermill.NopLogger{})
	s := &service{broker: gochannel.NewGoChannel(gochannel.Config{}, nil)}
	for i := range n {
		sub := parking.Wrap(s.broker, parking.WithoutOrder())
		if i%2 == 0 {
			router.AddHandler(name(i), name(i), sub, "labels", s.broker, handle)
		} else {
			router.AddConsumerHandler(name(i), name(i), sub, func(*message.Message) error { return nil })
		}
	}
	idem.Install(router)

	// One event at a time keeps the handlers from sharing a query by chance.
	sendEvents := func() {
		for i := range busy {
			require.NoError(t, s.broker.Publish(name(i), message.NewMessage(rand.Text(), nil)))
			<-time.After(time.Millisecond)
		}
	}

	beginRound()
	db.observer.Store(&observe)
	stopped := make(chan error)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	await.Receive(t, router.Running())
	sendEvents()

	// Subtracting a second set of events leaves the jobs that the first set has started.
	mu.Lock()
	sign = -1
	mu.Unlock()
	sendEvents()
	db.observer.Store(nil)

	require.NoError(t, router.Close())
	require.NoError(t, <-stopped)
	require.Empty(t, log.With("level=ERROR"))
	return cost
}

func (db *database) isAboutOtherSchemas(text string) bool {
	readsClaims := strings.Contains(text, "idempotency_claim")
	return readsClaims && !strings.Contains(text, db.schema)
}
