package pauses_test

import (
	"testing"
	"time"

	client "github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

// The file docs/guides/nats.md advises a restart before a resume on NATS. Each copy of a bad event shows as a dead letter.
func TestRestartDropsCopiesOfNATS(t *testing.T) {
	t.Parallel()
	const copies, good = 40, 3
	for name, test := range map[string]struct {
		maxAckPending int
		restarts      bool
	}{
		"restart":               {1, true},
		"restart without order": {100, true},
		"control":               {1, false},
		"control without order": {100, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := setup(t, service{Kind: onNATS})
			consumer := r.natsConsumer()
			r.start()
			r.pause()
			// A short AckWait stands for a long pause.
			consumer.update(test.maxAckPending, 50*time.Millisecond)
			r.send(orders, hopeless)
			r.sendMany(good)
			r.AwaitCount("the copies", copies*min(test.maxAckPending, 1+good), consumer.deliveries)
			consumer.update(test.maxAckPending, shortWait)
			collected := consumer.deliveries()

			if test.restarts {
				// The adapter has a data race at a shutdown, and can panic there. A kill drops the same copies.
				r.kill()
			}
			r.resume()
			r.AwaitTrue("all acks", consumer.isDone)
			// The last event waits in the client behind all copies.
			r.sendMany(1)
			r.awaitEffects(orders, good+1)

			if !test.restarts {
				r.AwaitCount("the dead letters of the copies", copies/2, func() int { return len(r.reported("dead")) })
			} else {
				r.AwaitTrue("the dead letter", func() bool { return len(r.reported("dead")) > 0 })
				// The new instance collects copies until the resume, so a slow machine may have several.
				require.LessOrEqual(t, len(r.reported("dead")), consumer.deliveries()-collected-(good+1))
			}
			columns := "'all', number"
			if test.maxAckPending > 1 {
				columns = "number::text, 0"
			}
			r.Judge(good+1, "select "+columns+" from effect where handler = '"+orders+"' order by id", r.db)
		})
	}
}

// A natsConsumer is the server's side of the paused handler. Its stream has the same name.
type natsConsumer struct {
	js   client.JetStreamManager
	name string
}

func (r *rig) natsConsumer() natsConsumer {
	conn := killtest.Must(client.Connect(r.service.address()))
	r.Cleanup(conn.Close)
	return natsConsumer{killtest.Must(conn.JetStream(client.MaxWait(time.Minute))), r.service.topic(orders)}
}

func (c natsConsumer) update(maxAckPending int, ackWait time.Duration) {
	config := c.info().Config
	config.MaxAckPending, config.AckWait = maxAckPending, ackWait
	killtest.Must(c.js.UpdateConsumer(c.name, &config))
}

func (c natsConsumer) deliveries() int { return int(c.info().Delivered.Consumer) }

func (c natsConsumer) isDone() bool {
	info := c.info()
	return info.NumPending == 0 && info.NumAckPending == 0
}

func (c natsConsumer) info() *client.ConsumerInfo {
	return killtest.Must(c.js.ConsumerInfo(c.name, c.name))
}
