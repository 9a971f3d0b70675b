package proxy

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }
