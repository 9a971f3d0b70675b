// Package pauses pauses a handler on each broker of the manual, while events flow. It needs PostgreSQL, Kafka, RabbitMQ, NATS and Redis.
//
// By default, each broker gets a few pauses, and redelivers the events of a killed instance after a few seconds. With a number of
// pauses, the brokers keep their own timeouts. The tests mostly wait, so let them all run at once:
//
//	go test ./integration/pauses -parallel 32 -pauses=50
//
// Watermill's adapters have data races when NATS closes and when RabbitMQ reconnects. So with the race detector, add -skip /racy.
package pauses_test

import (
	"cmp"
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
)

var pauses = flag.Int("pauses", 0, "number of pauses on each broker; 0 makes the test short")

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Fail)
	logtest.Default()
	m.Run()
}

func TestPausesUnderTraffic(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		service
		// A service that is alone has one instance, and neither kills nor deployments.
		isAlone, isUnordered bool
	}{
		"Kafka":              {service: service{broker: broker{Kind: onKafka}}},
		"Parallel":           {service: service{broker: broker{Kind: onKafka, IsParallel: true}, HasParking: true, HasCall: true}},
		"Parallel batches":   {service: service{broker: broker{Kind: onKafka, IsParallel: true}, HasBatches: true}},
		"RabbitMQ":           {service: service{broker: broker{Kind: onRabbitMQ}}},
		"ByKey":              {service: service{broker: broker{Kind: onRabbitMQ, IsParallel: true}, HasCall: true}},
		"ByKey batches":      {service: service{broker: broker{Kind: onRabbitMQ, IsParallel: true}, HasParking: true, HasBatches: true}},
		"racy NATS":          {service: service{broker: broker{Kind: onNATS}, HasParking: true}},
		"topics in Postgres": {service: service{broker: broker{Kind: onSQL}}},
		"GoChannel":          {service: service{broker: broker{Kind: onGoChannel}, HasParking: true}, isAlone: true},
		// Redis spreads the events over all instances, so a deployment changes their order even without a pause.
		"Redis":       {service: service{broker: broker{Kind: onRedis}}, isUnordered: true},
		"Redis alone": {service: service{broker: broker{Kind: onRedis}}, isAlone: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := setup(t, test.service)
			r.start()
			if !test.isAlone {
				r.start()
			}
			stop := r.flow()

			var toLast, toFirst []time.Duration
			for n := range cmp.Or(*pauses, 3) {
				// Every second pause meets a running event. The others meet the backlog of the pause before.
				if n%2 == 0 {
					r.sendSlow()
				}
				pausedAt := time.Now()
				r.pause()
				stopped := r.effects(orders)
				switch {
				case test.isAlone:
				case n%10 == 0:
					r.deploy()
				case n%10 == 1:
					r.kill()
				}
				r.awaitEffects(labels, r.effects(labels)+8)
				require.Equal(t, stopped, r.effects(orders), "effects during pause %d", n)

				resumedAt := time.Now()
				r.resume()
				r.awaitEffects(orders, stopped+1)
				if n%2 == 1 {
					toLast = append(toLast, r.timeOf(stopped).Sub(pausedAt))
				}
				toFirst = append(toFirst, r.timeOf(stopped+1).Sub(resumedAt))
				if n%10 == 2 && !test.isAlone {
					r.kill()
				}
			}
			stop()

			t.Log("median and longest time to the last quick effect:", spread(toLast), "to the first after a resume:", spread(toFirst),
				"to stop while paused:", spread(r.toStop))
			r.judge(!test.isUnordered)
			for _, line := range r.errors("library") {
				// An instance gets the event of a running call if the caller was killed, or has noticed the pause earlier.
				require.Regexp(t, "another delivery|an earlier attempt at this call may still be running", line)
			}
			require.Empty(t, r.errors("router"))
			if test.HasParking {
				require.NotEmpty(t, r.reported("library", errPaper.Error()), "no event was parked")
			}
		})
	}
}

// timeOf returns when the nth order took effect.
func (r *rig) timeOf(n int) (at time.Time) {
	require.NoError(r, r.db.QueryRowContext(r.Context(), "select at from effect where handler = $1 order by id offset $2 limit 1", orders, n-1).Scan(&at))
	return at
}

func spread(times []time.Duration) []time.Duration {
	if slices.Sort(times); len(times) == 0 {
		return nil
	}
	return []time.Duration{times[len(times)/2].Round(time.Second / 10), times[len(times)-1].Round(time.Second / 10)}
}
