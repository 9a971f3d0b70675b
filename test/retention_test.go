package idempotency_test

import (
	"context"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/google/uuid"
	"github.com/oklog/ulid"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

func TestRetention(t *testing.T) {
	t.Parallel()

	inBubble(t, "DeletesOldClaimsOfItsOwnSubscriberOnceAnHour", func(t *testing.T) {
		telemetry := setup(t, idempotency.WithSubscriberID("telemetry"), idempotency.WithRetention(24*time.Hour))
		payments, err := idempotency.New(telemetry.store, idempotency.WithSubscriberID("payments"))
		require.NoError(t, err)
		deliver := func(m *idempotency.Middleware, eventID string) (isDuplicate bool) {
			before := len(telemetry.store.Effects())
			_, err := m.Middleware(createLabel)(order(eventID))
			require.NoError(t, err)
			synctest.Wait()
			return len(telemetry.store.Effects()) == before
		}

		require.False(t, deliver(telemetry.Middleware, "1"))
		require.False(t, deliver(payments, "1"))
		wait(23 * time.Hour)
		require.True(t, deliver(telemetry.Middleware, "1"), "younger than a day")
		wait(2 * time.Hour)
		require.True(t, deliver(telemetry.Middleware, "1"), "the purge follows the delivery")
		require.False(t, deliver(telemetry.Middleware, "1"), "older than a day")
		require.True(t, deliver(payments, "1"), "without a retention")
	})

	inBubble(t, "LeavesTimeForWhatTheBrokerRedeliversAfterADowntime", func(t *testing.T) {
		b := setup(t, subscriber)
		_, err := b.Middleware.Middleware(createLabel)(order("1"))
		require.NoError(t, err)
		wait(48 * time.Hour)
		restarted, err := idempotency.New(b.store, subscriber, idempotency.WithRetention(24*time.Hour))
		require.NoError(t, err)

		for range 9 {
			_, err := restarted.Middleware(createLabel)(order("1"))
			require.NoError(t, err)
			wait(time.Minute)
		}

		require.Len(t, b.store.Effects(), 1)
	})

	inBubble(t, "DeletesOldClaimsWhileNoEventArrives", func(t *testing.T) {
		b, r := setup(t, idempotency.WithRetention(24*time.Hour)), newRouter(t)
		r.addConsumer("shipping", "orders", createLabel)
		b.Install(r.Router)
		r.start(t)

		r.publish(t, "orders", order("1"))
		wait(12 * time.Hour)
		r.publish(t, "orders", order("2"))
		wait(72 * time.Hour)

		stats, err := b.store.Stats(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 1, stats[0].Claims, "only the last event may be redelivered")
	})

	inBubble(t, "KeepsClaimsWhileTheirBrokerIsDown", func(t *testing.T) {
		store := setup(t).store
		start := func() *router {
			idem, err := idempotency.New(store, idempotency.WithSubscriberPrefix(""), idempotency.WithRetention(time.Hour))
			require.NoError(t, err)
			r := newRouter(t)
			r.addConsumer("shipping", "orders", createLabel)
			r.addConsumer("billing", "payments", taking(0))
			idem.Install(r.Router)
			r.start(t)
			return r
		}
		first, second := start(), start()
		isKept := func(subscriberID, eventID string) bool {
			record, err := store.Lookup(t.Context(), idempotency.Key{SubscriberID: subscriberID, EventID: eventID})
			require.NoError(t, err)
			return record != nil
		}

		first.publish(t, "orders", order("unacked"))
		wait(time.Minute)
		second.publish(t, "orders", order("last"))
		for i := range 30 {
			first.publish(t, "payments", order(strconv.Itoa(i)))
			wait(10 * time.Minute)
		}
		third := start()
		wait(75 * time.Minute)
		for _, r := range []*router{first, second, third} {
			r.publish(t, "orders", order("new"))
		}
		wait(9 * time.Minute)

		require.True(t, isKept("shipping", "unacked"))
		require.False(t, isKept("billing", "0"), "its broker works")
		wait(2 * time.Hour)
		require.False(t, isKept("shipping", "unacked"), "the broker is back")
	})

	for name, interval := range map[string]time.Duration{"AnHour": time.Hour, "ADay": 24 * time.Hour} {
		inBubble(t, "DeletesClaimsInProcessesThatLiveForMinutes/Once"+name, func(t *testing.T) {
			b := setup(t, subscriber)
			const retention = 7 * 24 * time.Hour
			for i := range 4 * int(retention/interval) {
				job, err := idempotency.New(b.store, subscriber, idempotency.WithRetention(retention))
				require.NoError(t, err)
				_, err = job.Middleware(createLabel)(order(strconv.Itoa(i)))
				require.NoError(t, err)
				wait(interval)
			}

			stats, err := b.store.Stats(t.Context())

			require.NoError(t, err)
			require.InDelta(t, int(retention/interval), stats[0].Claims, 2)
		})
	}
}

func placedAt(at time.Time) *message.Message {
	msg := order("1")
	msg.Metadata.Set("placed_at", at.Format(time.RFC3339Nano))
	return msg
}

func TestReplayHorizon(t *testing.T) {
	t.Parallel()
	horizon := idempotency.WithReplayHorizon(time.Hour, idempotency.MetadataTime("placed_at"))

	inBubble(t, "RefusesNewEventsThatAreTooOld", func(t *testing.T) {
		now := time.Now()
		badTime := order("1")
		badTime.Metadata.Set("placed_at", "soon")
		for name, test := range map[string]struct {
			msg  *message.Message
			want string
		}{
			"young":       {placedAt(now.Add(-59 * time.Minute)), ""},
			"clock ahead": {placedAt(now.Add(time.Minute)), ""},
			"old":         {placedAt(now.Add(-61 * time.Minute)), "it happened 1h1m0s ago, but the limit is 1h0m0s"},
			"no time":     {order("1"), `its time is unknown, so it's assumed to be too old: metadata "placed_at" is not set`},
			"bad time":    {badTime, "its time is unknown, so it's assumed to be too old: parsing time"},
		} {
			b := setup(t, subscriber, horizon)

			_, err := b.Middleware.Middleware(createLabel)(test.msg)

			if test.want == "" {
				require.NoError(t, err, name)
				continue
			}
			require.ErrorIs(t, err, idempotency.ErrTooOld, name)
			require.ErrorContains(t, err, test.want, name)
			require.Equal(t, []idempotency.Outcome{idempotency.Refused}, b.outcomes())
			require.Empty(t, b.store.Effects())
		}
	})

	inBubble(t, "PassesDuplicatesOfAnyAge", func(t *testing.T) {
		b := setup(t, subscriber)
		old := time.Now().Add(-2 * time.Hour)
		_, err := b.Middleware.Middleware(createLabel)(placedAt(old))
		require.NoError(t, err)
		later, err := idempotency.New(b.store, subscriber, horizon)
		require.NoError(t, err)

		_, err = later.Middleware(createLabel)(placedAt(old))

		require.NoError(t, err)
		require.Len(t, b.store.Effects(), 1)
	})
}

func TestEventTime(t *testing.T) {
	t.Parallel()
	at := time.Date(2026, 2, 3, 4, 5, 6, 789e6, time.UTC)
	v7 := uuid.UUID{6: 0x70, 8: 0x80}
	for i, ms := 5, at.UnixMilli(); i >= 0; i, ms = i-1, ms>>8 {
		v7[i] = byte(ms)
	}
	v1, err := uuid.NewUUID()
	require.NoError(t, err)

	for name, test := range map[string]struct {
		msg     *message.Message
		eventID string
		want    time.Time
	}{
		"UUIDv7":                 {withMetadata(""), v7.String(), at},
		"UUIDv7 of a CloudEvent": {withMetadata(""), `my\ shop ` + v7.String(), at},
		"UUIDv1":                 {withMetadata(""), v1.String(), time.Unix(v1.Time().UnixTime()).UTC()},
		"ULID":                   {withMetadata(""), ulid.MustNew(ulid.Timestamp(at), zeros{}).String(), at},
		"CloudEvent":             {withMetadata("", "ce_time", "2026-02-03T05:05:06.789+01:00"), v1.String(), at},
		"structured CloudEvent":  {withMetadata(`{"specversion":"1.0","time":"2026-02-03T04:05:06.789Z"}`), "1", at},
		"UUIDv4":                 {withMetadata(""), uuid.NewString(), time.Time{}},
		"other":                  {withMetadata(""), "order-7", time.Time{}},
	} {
		got, err := idempotency.EventTime(test.msg, test.eventID)

		require.Equal(t, test.want.IsZero(), err != nil, name)
		require.Equal(t, test.want, got.UTC(), name)
	}
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) { clear(p); return len(p), nil }

// backlogStore only counts its expired claims, and deletes a fixed number of them in a minute.
type backlogStore struct {
	*idempotencytest.MemStore
	perMinute int64
	expired   atomic.Int64
}

func (s *backlogStore) Purge(ctx context.Context, _ string, _ time.Duration) (deleted int64, err error) {
	for s.expired.Load() > 0 {
		select {
		case <-ctx.Done():
			return deleted, ctx.Err()
		case <-time.After(time.Minute - time.Millisecond):
			s.expired.Add(-s.perMinute)
			deleted += s.perMinute
		}
	}
	return deleted, nil
}

func TestPurgeOfABacklog(t *testing.T) {
	t.Parallel()
	// runDay lets 100 claims expire in each minute of a day.
	runDay := func(t *testing.T, deletedPerMinute int64) (left int64, log *logtest.Log) {
		store, log := &backlogStore{MemStore: idempotencytest.NewMemStore(), perMinute: deletedPerMinute}, &logtest.Log{}
		idem, err := idempotency.New(store, subscriber, idempotency.WithRetention(time.Hour), idempotency.WithLogger(log.Brief()))
		require.NoError(t, err)
		for minute := range 24 * 60 {
			store.expired.Add(100)
			_, err := idem.Middleware(createLabel)(order(strconv.Itoa(minute)))
			require.NoError(t, err)
			wait(time.Minute)
		}
		defer wait(time.Hour)
		return store.expired.Swap(0), log
	}

	inBubble(t, "KeepsUpIfItIsALittleFasterThanTheEvents", func(t *testing.T) {
		left, log := runDay(t, 110)

		require.Less(t, left, int64(60*100))
		require.Empty(t, log.With("error:"))
	})

	inBubble(t, "NeitherRestsNorRunsTwiceIfItIsSlower", func(t *testing.T) {
		left, log := runDay(t, 50)

		require.InEpsilon(t, 24*60*50, left, 0.02)
		require.NotEmpty(t, log.With("purge is still deleting"))
	})

	inBubble(t, "FailsOnceAnHourIfItHangs", func(t *testing.T) {
		_, log := runDay(t, 0)

		require.Len(t, log.With("purge failed"), 24)
	})
}
