package drivers

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/startuptest"
)

func TestFaultsAtStartup(t *testing.T) {
	t.Parallel()
	startuptest.Run(t, dbtest.Drivers{dbtest.PGXPool, dbtest.PGX, dbtest.PQ, dbtest.Bun})
}
