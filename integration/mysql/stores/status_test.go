package stores

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/statustest"
)

func TestStatusOfDelayedMessages(t *testing.T) {
	t.Parallel()
	statustest.Run(t, drivers)
}
