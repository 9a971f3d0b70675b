package kafka_test

import (
	"testing"

	"github.com/IBM/sarama"

	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

func TestRepairingAMessageThatIsTooLarge(t *testing.T) {
	t.Parallel()

	for _, r := range []shoptest.Refusal{{}, {IsKeyed: true}, {SetsAside: true}, {SetsAside: true, IsKeyed: true}} {
		t.Run(r.Name(), func(t *testing.T) {
			t.Parallel()
			s, k := setupKafka(t)

			// The topic's limit is below the client's, so it's the server that refuses the message.
			limit := "10000"
			k.topicConfig = map[string]*string{"max.message.bytes": &limit}
			s.Labels += "_small"
			s.Create(t, s.Labels)
			r.Padding, r.Error = 20000, sarama.ErrMessageSizeTooLarge.Error()

			shoptest.RefusedMessage(t, s, r)
		})
	}
}
