//go:build !docs

package docs

import (
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/examples/internal/brokertest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// TestFirstAdoptionLeavesFailureHandlingAlone sends the installation guide's test events to a service with
// Retry and a dead-letter exchange, before and after following the guide.
func TestFirstAdoptionLeavesFailureHandlingAlone(t *testing.T) {
	t.Parallel()
	r := newReader(t, "deadletters")
	r.exec("create table label (order_id text check (order_id like 'O-%'))")

	before := r.sendTestEvents("O-1 O-1 O-2")
	r.insert(beforeRepositories, r.block(firstInstall))
	r.replace("db := ", r.block("db := store.DB()"))
	after := r.sendTestEvents("O-1 O-2")

	const failingAttempt = "calling the carrier for broken"
	require.Equal(t, 3, strings.Count(before, failingAttempt))
	require.Equal(t, 3, strings.Count(after, failingAttempt), "adoption changed the number of attempts")
	require.Regexp(t, "idempotency: .*NoRequeueOnNack", after)
}

// sendTestEvents sends an event that the database rejects, followed by good events and a duplicate. It waits for
// the wanted labels and one dead letter, and returns the service's log.
func (s *service) sendTestEvents(wantLabels string) string {
	t := s.t
	t.Helper()
	s.exec("truncate label")
	queue, deadLetters := s.name+"orders", s.name+"dead"
	defer brokertest.DeleteQueues(t, queue, deadLetters)

	env := []string{"AMQP_URL=" + servers.Address(t, servers.RabbitMQ), "DEAD_LETTER_QUEUE=" + deadLetters}
	process := s.build().start(append(env, s.env...))
	require.Equal(t, "ready", await.Receive(t, process.lines))

	brokertest.WithChannel(t, func(channel *amqp091.Channel) {
		_, err := channel.QueueDeclare(deadLetters, true, false, false, false, nil)
		require.NoError(t, err)

		for _, order := range []string{"broken", "O-1", "O-1", "O-2"} {
			event := amqp091.Publishing{Headers: amqp091.Table{amqp.DefaultMessageUUIDHeaderKey: order}, Body: []byte(order)}
			require.NoError(t, channel.PublishWithContext(t.Context(), "", queue, false, false, event))
		}
	})

	await.Value(t, wantLabels, s.query(labelsInOrder))
	await.Value(t, 1, func() int { return brokertest.ReadyInQueue(t, deadLetters) })
	return process.stop()
}
