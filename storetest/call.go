package storetest

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// callTests run if the store implements [idempotency.CallLedger] and [idempotency.Operator].
var callTests = []test{
	{"AnswerIsKept", withLedger(testCallAnswer)},
	{"OneHolderCalls", withLedger(testCallHolder)},
	{"RepeatedOnlyInTime", withLedger(testCallRepeat)},
	{"NotExecutedIsForgotten", withLedger(testCallNotExecuted)},
	{"IDsAreComparedByteByByte", withLedger(testCallIDs)},
	{"OpenCalls", withLedger(testOpenCalls)},
	{"SettledByHand", withLedger(testCallSettled)},
}

type ledger interface {
	idempotency.CallLedger
	idempotency.Operator
}

func withLedger(run func(t *testing.T, l ledger)) func(t *testing.T, s *suite) {
	return func(t *testing.T, s *suite) {
		l, ok := s.Store.(ledger)
		if !ok {
			t.Skip("the store does not implement both idempotency.CallLedger and idempotency.Operator")
		}
		run(t, l)
	}
}

// intentOf is a call that must not be repeated.
func intentOf(key string) idempotency.CallIntent {
	return idempotency.CallIntent{
		CallID:  idempotency.CallID{Name: "capture", Key: key},
		Request: []byte(`{"amount":"1\\€\u0000"}`), Holder: "a", Timeout: time.Hour,
	}
}

// requireBegun begins a call that is permitted.
func requireBegun(t *testing.T, l ledger, c idempotency.CallIntent) {
	t.Helper()
	record, err := l.BeginCall(bounded(t), c)
	require.NoError(t, err)
	require.Nil(t, record, "the call is not permitted")
}

// requireForbidden returns the record that forbids a call.
func requireForbidden(t *testing.T, l ledger, c idempotency.CallIntent) *idempotency.CallRecord {
	t.Helper()
	record, err := l.BeginCall(bounded(t), c)
	require.NoError(t, err)
	require.NotNil(t, record, "the call is permitted")
	require.Equal(t, c.CallID, record.CallID)
	return record
}

func requireAnswer(t *testing.T, l ledger, c idempotency.CallIntent, answer, want string) {
	t.Helper()
	first, err := l.EndCall(bounded(t), c, []byte(answer))
	require.NoError(t, err)
	require.Equal(t, want, string(first))
}

func testCallAnswer(t *testing.T, l ledger) {
	c := intentOf("1")
	c.Repeat = time.Hour
	record, err := l.LookupCall(bounded(t), c.CallID)
	require.NoError(t, err)
	require.Nil(t, record)
	requireBegun(t, l, c)

	requireAnswer(t, l, c, `"first \\ \u0000"`, `"first \\ \u0000"`)
	requireAnswer(t, l, c, `"second"`, `"first \\ \u0000"`)

	record = requireForbidden(t, l, c)
	require.Equal(t, string(c.Request), string(record.Request))
	require.Equal(t, `"first \\ \u0000"`, string(record.Answer))
	require.WithinDuration(t, time.Now(), record.BegunAt, time.Minute)
	require.Equal(t, 1, record.Attempts)
	require.False(t, record.IsUnderWay)
	found, err := l.LookupCall(bounded(t), c.CallID)
	require.NoError(t, err)
	require.Equal(t, record, found)

	requireAnswer(t, l, intentOf("without an intent"), `null`, `null`)
	require.Equal(t, `null`, string(requireForbidden(t, l, intentOf("without an intent")).Answer))
}

func testCallHolder(t *testing.T, l ledger) {
	const holders = 10
	begun := make(chan string, holders)
	var all sync.WaitGroup
	for i := range holders {
		all.Go(func() {
			c := intentOf("1")
			c.Holder, c.Repeat = fmt.Sprint(i), time.Hour
			record, err := l.BeginCall(bounded(t), c)
			if err != nil || record == nil {
				begun <- fmt.Sprint(c.Holder, err)
			}
		})
	}
	all.Wait()

	require.Len(t, begun, 1)
	first := intentOf("1")
	first.Holder, first.Repeat = (<-begun)[:1], time.Hour
	other := first
	other.Holder = "other"
	require.True(t, requireForbidden(t, l, other).IsUnderWay)
	// The holder may repeat the call at once.
	requireBegun(t, l, first)

	// A repetition without a timeout ends the holder's time.
	first.Timeout = 0
	requireBegun(t, l, first)
	requireBegun(t, l, other)
	require.Equal(t, 4, requireForbidden(t, l, first).Attempts)
}

func testCallRepeat(t *testing.T, l ledger) {
	c := intentOf("1")
	c.Timeout = 0
	requireBegun(t, l, c)
	for _, repeat := range []time.Duration{0, -time.Second} {
		c.Repeat = repeat
		record := requireForbidden(t, l, c)
		require.Nil(t, record.Answer)
		require.False(t, record.IsUnderWay)
	}

	c.Repeat = time.Hour
	requireBegun(t, l, c)
	c.Request = []byte(`{"amount":2}`)
	require.Equal(t, string(intentOf("1").Request), string(requireForbidden(t, l, c).Request))
}

func testCallNotExecuted(t *testing.T, l ledger) {
	c := intentOf("1")
	c.Repeat = time.Hour
	end := func(c idempotency.CallIntent) {
		t.Helper()
		answer, err := l.EndCall(bounded(t), c, nil)
		require.NoError(t, err)
		require.Nil(t, answer)
	}
	end(c)
	requireBegun(t, l, c)
	other := c
	other.Holder = "other"
	end(other)
	require.True(t, requireForbidden(t, l, other).IsUnderWay, "another holder's call was not executed")

	end(c)
	requireBegun(t, l, other)

	requireBegun(t, l, other)
	end(other)
	require.Equal(t, 2, requireForbidden(t, l, c).Attempts, "the first attempt may have been executed")
	requireAnswer(t, l, c, `1`, `1`)
	end(other)
	require.Equal(t, `1`, string(requireForbidden(t, l, c).Answer))
}

func testCallIDs(t *testing.T, l ledger) {
	for _, id := range []idempotency.CallID{{Name: "a", Key: "b"}, {Name: "A", Key: "b"}, {Name: "a", Key: "B"}, {Name: "a", Key: "b "}, {Name: "b", Key: "a"}} {
		c := intentOf("")
		c.CallID = id
		requireBegun(t, l, c)
		requireForbidden(t, l, c)
	}
}

func testOpenCalls(t *testing.T, l ledger) {
	list := func(name string, olderThan time.Duration, limit int) (keys []string) {
		t.Helper()
		calls, err := l.OpenCalls(bounded(t), name, olderThan, limit)
		require.NoError(t, err)
		for _, c := range calls {
			require.True(t, c.IsUnderWay)
			require.Equal(t, string(intentOf("").Request), string(c.Request))
			keys = append(keys, c.String())
		}
		return keys
	}
	for _, key := range []string{"answered", "1", "2"} {
		requireBegun(t, l, intentOf(key))
		// A coarse clock needs a moment to advance.
		for began := time.Now(); !time.Now().After(began.Add(2 * time.Millisecond)); {
		}
	}
	requireAnswer(t, l, intentOf("answered"), `1`, `1`)

	require.Equal(t, []string{"capture/1", "capture/2"}, list("", anyAge, 10))
	require.Equal(t, []string{"capture/1"}, list("capture", anyAge, 1), "the oldest")
	require.Empty(t, list("refund", anyAge, 10))
	require.Empty(t, list("", tooOld, 10))
}

func testCallSettled(t *testing.T, l ledger) {
	c := intentOf("1")
	forget := func(want bool) {
		t.Helper()
		deleted, err := l.ForgetCall(bounded(t), c.CallID)
		require.NoError(t, err)
		require.Equal(t, want, deleted)
	}
	answer := func(answer string, want bool) {
		t.Helper()
		existed, err := l.AnswerCall(bounded(t), c.CallID, []byte(answer))
		require.NoError(t, err)
		require.Equal(t, want, existed)
	}
	forget(false)
	answer(`1`, false)
	requireBegun(t, l, c)
	// A call that is under way cannot be forgotten.
	forget(false)

	answer(`1`, true)
	require.Equal(t, `1`, string(requireForbidden(t, l, c).Answer))
	answer(`2`, true)
	require.Equal(t, `2`, string(requireForbidden(t, l, c).Answer), "a person may correct an answer")
	forget(false)
	_, err := l.AnswerCall(bounded(t), c.CallID, []byte(`{`))
	require.ErrorContains(t, err, "not JSON")

	c = intentOf("2")
	c.Timeout = 0
	requireBegun(t, l, c)
	forget(true)
	requireBegun(t, l, c)
}
