package conns

import (
	"database/sql"
	"runtime"
	"testing"
	"weak"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func TestLimitIsReleasedWithItsPool(t *testing.T) {
	t.Parallel()
	pool := new(sql.DB)
	key := weak.Make(pool)
	isReleased := func() bool {
		runtime.GC()
		_, ok := limits.Load(key)
		return !ok
	}

	LimitOf(pool, 4)

	require.False(t, isReleased(), "the pool is still in use")
	runtime.KeepAlive(pool)
	await.True(t, isReleased)
}
