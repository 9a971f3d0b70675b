package sqlstoretest

import (
	"context"
	"encoding/json"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
)

// testCallWhoseHolderTimesOut asks without a break, so that the time of some holders ends between two statements of BeginCall.
func testCallWhoseHolderTimesOut(t *testing.T, d dbtest.Driver) {
	store := d.Open(t)
	call := idempotency.CallIntent{
		Name: "capture", Key: "P-1", Request: []byte("1"), Timeout: 10 * time.Millisecond, Repeat: time.Hour,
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

// testFailedCallIsReleased checks that a failed attempt lets others repeat the call, and nothing more.
func testFailedCallIsReleased(t *testing.T, d dbtest.Driver) {
	store, id := d.Open(t), idempotency.CallID{Name: "capture", Key: "P-1"}
	mayCall := func(holder string, repeat time.Duration) bool {
		record, err := store.BeginCall(t.Context(), idempotency.CallIntent{CallID: id, Request: []byte("1"), Holder: holder, Timeout: time.Hour, Repeat: repeat})
		require.NoError(t, err)
		require.True(t, record == nil || record.IsUnderWay, "it's too early for Find")
		return record == nil
	}
	fail := func(holder string) {
		require.NoError(t, dbtest.ErrorOf(store.EndCall(t.Context(), idempotency.CallIntent{CallID: id, FailedHolder: holder}, nil)))
	}
	require.True(t, mayCall("a", time.Hour))

	fail("b")
	require.False(t, mayCall("b", time.Hour))

	fail("a")
	require.False(t, mayCall("b", -time.Hour))
	require.True(t, mayCall("b", time.Hour))
	require.False(t, mayCall("c", time.Hour))
}

// testCallWithUnstorableData expects each event to succeed or fail, without being held or repeating its call.
func testCallWithUnstorableData(t *testing.T, d dbtest.Driver) {
	store := d.Open(t)
	idem, err := idempotency.New(store.Store, idempotency.WithSubscriberID("billing"), idempotency.WithMaxHold(time.Second),
		idempotency.WithLogger(watermill.NopLogger{}))
	require.NoError(t, err)

	const latin1 = "\"M\xfcller\""
	type test struct {
		request, response, problem string
		calls                      int
	}
	tests := []test{{"1", latin1, "", 1}, {`"\u0000"`, `"\u0000"`, "", 1}, {latin1, "1", "", 1}}
	if d.Is("PostgreSQL") {
		tests[2] = test{latin1, "1", "its request can't be saved", 0}
	}
	if d.Is("MySQL") {
		limit := dbtest.SelectInt(t, store.DB(), "select @@max_allowed_packet")
		text := func(size int) string { return `"` + strings.Repeat("x", size) + `"` }
		const fix = "raise max_allowed_packet"
		tests = append(tests, test{text(limit), "1", fix, 0}, test{"1", text(limit), fix, 1})
	}

	for i, test := range tests {
		calls := 0
		call := idempotency.Call[json.RawMessage, json.RawMessage]{Name: "notify", Repeat: time.Hour}
		call.Do = func(context.Context, string, json.RawMessage) (json.RawMessage, error) {
			calls++
			return []byte(test.response), nil
		}
		handle := idem.Middleware(func(msg *message.Message) ([]*message.Message, error) {
			response, err := call.Once(msg.Context(), strconv.Itoa(i), []byte(test.request))
			require.True(t, err != nil || string(response) == test.response)
			return nil, err
		})

		for range 2 {
			msg := message.NewMessage(watermill.NewUUID(), nil)
			_, err := handle(msg)

			require.True(t, msg.Ack(), "event %d was held and nacked", i)
			if test.problem == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, test.problem)
			}
		}
		require.Equal(t, test.calls, calls)
	}
}
