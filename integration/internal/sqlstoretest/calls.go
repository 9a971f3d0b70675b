package sqlstoretest

import (
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// testCallWhoseHolderTimesOut asks without a break, so that the time of some holders ends between two statements of BeginCall.
func testCallWhoseHolderTimesOut(t *testing.T, d dbtest.Driver) {
	store := d.Open(t)
	call := idempotency.CallIntent{
		CallID: idempotency.CallID{Name: "capture", Key: "P-1"}, Request: []byte("1"), Timeout: 10 * time.Millisecond, Repeat: time.Hour,
	}

	for holder := 0; holder < 50; {
		call.Holder = strconv.Itoa(holder)
		record, err := store.BeginCall(t.Context(), call)
		require.NoError(t, err)
		if record == nil {
			holder++
			continue
		}
		require.True(t, record.IsUnderWay, "the call is refused, although it may be repeated and nobody is making it")
	}
}
