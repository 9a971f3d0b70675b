// Package backgroundtest checks that background jobs cost no more with many handlers than with one.
// It uses real databases and a simulated clock.
package backgroundtest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/parking"
	"github.com/watermill-idempotency/idempotency/shards"
)

const (
	handlers = 12
	day      = 24 * time.Hour
)

// Run runs every scenario with each driver.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()
	drivers.WithWAL().Run(t, simulated(dbtest.Scenarios{
		"IdleHandlersSharePolls":       testIdleHandlersSharePolls,
		"StartupIsLinear":              testStartupIsLinear,
		"OutageResumesNoHandler":       testOutageResumesNoHandler,
		"PollsMatchDirectLookups":      testPollsMatchDirectLookups,
		"JobsNeedFreshResults":         testJobsNeedFreshResults,
		"ParkingPollHidesNothing":      testParkingPollHidesNothing,
		"PauseTakesOneInterval":        testPauseTakesOneInterval,
		"DeadConnectionHidesNoPause":   testDeadConnectionHidesNoPause,
		"SlowPollStillSeesAPause":      testSlowPollStillSeesAPause,
		"NewHandlerSeesTheLatestPause": testNewHandlerSeesTheLatestPause,
		"WrapperDecidesAboutPauses":    testWrapperDecidesAboutPauses,
		"BacklogHidesNoLeftovers":      testBacklogHidesNoLeftovers,
		"PurgesShareAConnection":       testPurgesShareAConnection,
		"PurgeStarvesNoHandler":        testPurgeStarvesNoHandler,
		"PurgeStarvesNoShard":          testPurgeStarvesNoShard,
		"PurgeOutlastsLockedParking":   testPurgeOutlastsLockedParking,
		"WaitingPurgeKeepsItsCutoff":   testWaitingPurgeKeepsItsCutoff,
		"LongestRetentionKeepsClaims":  testLongestRetentionKeepsClaims,
		"WrongTotalsHideNoParkedEvent": testWrongTotalsHideNoParkedEvent,
	}))
	drivers.Only("PostgreSQL MySQL").Run(t, simulated(dbtest.Scenarios{
		"HeartbeatsOfTwoInstancesMeet": testHeartbeatsOfTwoInstancesMeet,
	}))
}

func simulated(scenarios dbtest.Scenarios) dbtest.Scenarios {
	for name, scenario := range scenarios {
		scenarios[name] = func(t *testing.T, d dbtest.Driver) {
			t.Helper()
			present := time.Now()
			d.Simulate(t, func(t *testing.T) {
				t.Helper()
				<-time.After(time.Until(present))
				scenario(t, d)
			})
		}
	}
	return scenarios
}

// service is an instance in which each handler has its own middleware, so that only the store can
// combine their work.
type service struct {
	store    idempotency.Store
	option   idempotency.Option
	parks    bool
	handlers int

	broker *gochannel.GoChannel
	log    logtest.Log
}

func (s *service) start(t *testing.T) *service {
	t.Helper()
	router, err := message.NewRouter(message.RouterConfig{}, watermill.NopLogger{})
	require.NoError(t, err)
	s.broker = gochannel.NewGoChannel(gochannel.Config{}, nil)

	for i := range s.handlers {
		var sub message.Subscriber = s.broker
		if s.parks {
			sub = parking.Wrap(sub, parking.WithoutOrder())
		}
		router.AddHandler(name(i), name(i), sub, "labels", s.broker, handle)

		idem, err := idempotency.New(s.store, idempotency.WithSubscriberPrefix(""), s.option, idempotency.WithLogger(s.log.Brief()))
		require.NoError(t, err)
		idem.Install(router, name(i))
	}

	stopped := make(chan error)
	go func() { stopped <- router.Run(context.WithoutCancel(t.Context())) }()
	t.Cleanup(func() {
		require.NoError(t, router.Close())
		require.NoError(t, <-stopped)
	})
	await.Receive(t, router.Running())
	return s
}

func handle(msg *message.Message) ([]*message.Message, error) {
	if msg.UUID == "bad" {
		return nil, idempotency.Permanent(fmt.Errorf("event %q", msg.UUID))
	}
	return nil, nil
}

// send gives an event to each of the first n handlers, and lets them process it.
func (s *service) send(t *testing.T, n int, eventID string) {
	t.Helper()
	for i := range n {
		require.NoError(t, s.broker.Publish(name(i), message.NewMessage(eventID, nil)))
	}
	<-time.After(time.Millisecond)
}

// beginRound waits until every job is a moment into a new round of polls.
func beginRound() {
	<-time.After(time.Until(time.Now().Truncate(time.Minute).Add(time.Minute + time.Millisecond)))
}

func freshPoll(t *testing.T) context.Context {
	return background.WithPoll(t.Context(), background.NewFreshPoll(time.Minute))
}

func name(i int) string { return fmt.Sprintf("handler-%02d", i) }

// sharded returns a store that sends all events to the first of two shards.
func sharded(t *testing.T, first, second *database) *shards.Store {
	t.Helper()
	store, err := shards.New(map[string]shards.Shard{"a": first, "b": second}, func(string) string { return "a" })
	require.NoError(t, err)
	return store
}
