package parking_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

func TestExample(t *testing.T) {
	pgtest.ForExample(t)

	require.Equal(t, `processed: order-2 placed
parked: order-1 retrying
parked: order-1 behind
processed: order-1 placed
processed: order-1 paid
`, logtest.Stdout(t, Example))
}
