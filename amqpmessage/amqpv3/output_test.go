package amqpv3_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/amqpmessage/internal/rabbitmqtest"
)

func TestExample(t *testing.T) {
	require.Equal(t, "map[order-1:[placed paid] order-2:[placed paid]]\n", rabbitmqtest.RunExample(t, Example))
}
