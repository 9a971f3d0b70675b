package conns

import (
	"database/sql"
	"runtime"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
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
	require.Eventually(t, isReleased, 20*time.Second, 50*time.Millisecond)
}
