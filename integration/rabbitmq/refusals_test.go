package rabbitmq_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
)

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
