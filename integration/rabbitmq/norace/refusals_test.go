package norace_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

// The default limit of RabbitMQ 4 is 16 MiB. Such a message takes seconds to repair, so there are only two cases.
// With the race detector, it takes minutes.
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
