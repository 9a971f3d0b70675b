// Package norace has the tests on RabbitMQ that must run without the race detector.
package norace_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/rabbitmqtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/shoptest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// watermill-amqp has a data race when it reconnects.
func TestRestart(t *testing.T) {
	t.Parallel()
	shoptest.Restart(t, "rabbitmq", rabbitmqtest.Classic, rabbitmqtest.Version3)
}
