package idempotencytest_test

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestExampleRun(t *testing.T) {
	t.Setenv("DATABASE_URL", pgtest.URL(t))
	testLabelIsCreatedOnce(t)
}
