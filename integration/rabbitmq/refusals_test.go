package rabbitmq_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

// The default limit of RabbitMQ 4 is 16 MiB. Such a message is slow to handle, so there are only two cases.
func TestRepairingAMessageThatIsTooLarge(t *testing.T) {
	t.Parallel()

	for _, r := range []shoptest.Refusal{{IsKeyed: true}, {SetsAside: true}} {
		t.Run(r.Name(), func(t *testing.T) {
			t.Parallel()
			r.Padding, r.Error = 16<<20, "is larger than configured max size"

			shoptest.RefusedMessage(t, shoptest.Setup(t, rabbitmqtest.Classic), r)
		})
	}
}

func TestRepairingAMessageWithoutAQueue(t *testing.T) {
	t.Parallel()

	for _, r := range []shoptest.Refusal{{}, {IsKeyed: true}, {SetsAside: true}, {SetsAside: true, IsKeyed: true}} {
		t.Run(r.Name(), func(t *testing.T) {
			t.Parallel()
			r.Error = "does not exist; declare it"

			shoptest.RefusedMessage(t, shoptest.Setup(t, rabbitmqtest.Classic), r)
		})
	}
}
