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

			// With a higher limit in the client, it's the server that refuses the message.
			k.configure = func(c *sarama.Config) { c.Producer.MaxMessageBytes = 4 << 20 }
			r.Padding, r.Error = 2<<20, sarama.ErrMessageSizeTooLarge.Error()

			shoptest.RefusedMessage(t, s, r)
		})
	}
}
