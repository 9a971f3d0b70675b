package stores

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/statementtest"
)

func TestSingleStatements(t *testing.T) {
	t.Parallel()
	statementtest.Run(t, mainDrivers)
}
