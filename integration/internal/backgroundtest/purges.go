package backgroundtest

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/limits"
)

const (
	isExpired = "topic = 'expired'"

	// readsParkedNames is part of the statement that every purge begins with.
	readsParkedNames = "idempotency_parked_name n order by name"
)

// startPurges gives each of n handlers expired claims in each database, and starts their purges.
func startPurges(t *testing.T, store idempotency.Store, n int, databases ...*database) *service {
	t.Helper()
	for _, db := range databases {
		for i := range n {
			db.addClaims(name(i), "expired", 3, 40*day)
			db.addClaims(name(i), "proof", 1, 15*day)
		}
	}

	s := (&service{store: store, option: idempotency.WithRetention(30 * day), handlers: n}).start(t)
	s.send(t, n, "1")
	return s
}

func testPurgesShareAConnection(t *testing.T, d dbtest.Driver) {
	db := open(t, d)

	// The purges wait at their first statement until the events have returned their connections.
	db.slowDown(time.Second, readsParkedNames)
	s := startPurges(t, db.Store, handlers, db)
	db.slowDown(10 * time.Millisecond)

	_, connections := db.watch(50 * time.Second)

	require.Equal(t, 1, connections)
	require.Zero(t, db.countClaims(isExpired))
	require.Empty(t, s.log.With("purge"))
}

func testPurgeStarvesNoHandler(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.addClaims(name(0), "backlog", 2500, 50*day)
	db.addClaims(name(1), "expired", 2500, 40*day)

	db.slowDown(30*time.Second, "max(claimed_at)", name(0))
	slow := make(chan error, 1)
	go func() { slow <- dbtest.ErrorOf(db.Purge(background.WithQueue(t.Context()), name(0), 30*day)) }()
	<-time.After(time.Second)

	go func() { _, _ = db.Purge(background.WithQueue(t.Context()), name(1), 30*day) }()
	_, connections := db.watch(6 * time.Second)

	require.Equal(t, 1, connections)
	require.Zero(t, db.countClaims(isExpired))
	require.NoError(t, <-slow)
	require.Zero(t, db.countClaims("topic = 'backlog'"))
}

func testPurgeStarvesNoShard(t *testing.T, d dbtest.Driver) {
	healthy, stalled := open(t, d), open(t, d)
	stalled.slowDown(time.Hour)

	startPurges(t, sharded(t, healthy, stalled), handlers, healthy, stalled)
	<-time.After(time.Minute)

	require.Zero(t, healthy.countClaims(isExpired))
	require.NotZero(t, stalled.countClaims(isExpired))
}

// Without the names, the stored claims prove nothing, so the purge waits for a confirmed delivery.
func testPurgeOutlastsLockedParking(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.slowDown(day, readsParkedNames)
	startPurges(t, db.Store, 1, db)

	<-time.After(limits.FirstPurgeDelay - time.Second)
	require.NotZero(t, db.countClaims(isExpired))

	<-time.After(limits.PurgeCheckInterval + limits.BackgroundTimeout)
	require.Zero(t, db.countClaims(isExpired))
}

func testWaitingPurgeKeepsItsCutoff(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.addClaims("shipping", "expired", 1, 5*day)
	db.addClaims("shipping", "aged", 1, 2*day)
	ctx := background.WithQueue(t.Context())

	// The database's clock is real, so the ages above are those at the end of this wait.
	<-time.After(2 * day)
	deleted, err := db.Purge(ctx, "shipping", day)

	require.NoError(t, err)
	require.EqualValues(t, 1, deleted)
}

func testLongestRetentionKeepsClaims(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	db.addClaims("shipping", "orders", 1, day)
	ctx := background.WithQueue(t.Context())
	<-time.After(time.Second)

	deleted, err := db.Purge(ctx, "shipping", math.MaxInt64)

	require.NoError(t, err)
	require.Zero(t, deleted)
}
