package repairtest

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

func correctionKeepsIdentityAndOrder(t *testing.T, d dbtest.Driver) {
	for name, opts := range map[string][]idempotency.Option{
		"by default":                       nil,
		"if the ID depends on the payload": {idempotency.WithKey(func(msg *message.Message) (string, error) { return string(msg.Payload), nil })},
		"if the original has no fingerprint": {idempotency.WithFingerprint(func(msg *message.Message) ([]byte, error) {
			if message.HandlerNameFromCtx(msg.Context()) != "count" && string(msg.Payload) == "bad 1" {
				return nil, errors.New("unreadable")
			}
			return msg.Payload, nil
		})},
	} {
		t.Run(name, func(t *testing.T) {
			s := newService(t, d)
			s.start(opts...)
			originals := []string{"bad 1", "fine 2", "bad 3"}
			for _, event := range originals {
				s.send(event, event)
			}

			for _, handler := range []string{"label", "batch"} {
				require.NoError(t, s.correct(handler, "bad 3", "good 3"))
				require.NoError(t, s.correct(handler, "bad 1", "still bad"))
				await.Value(t, 2, func() int { return s.parked(handler)[0].Attempts })
				s.requireShown("bad 1", "still bad", "corrected the event for "+handler)
				s.send("bad 1", "bad 1")
				s.requireExactTotals()
				require.NoError(t, s.correct(handler, "bad 1", "good 1"))
				s.awaitSeen(handler, "good 1", "fine 2", "good 3")
			}
			for _, event := range originals {
				s.send(event, event)
			}

			require.Empty(t, s.parked(""), "copies of the originals are duplicates")
			s.awaitSeen("label", "good 1", "fine 2", "good 3")
			s.awaitSeen("batch", "good 1", "fine 2", "good 3")
			s.awaitSeen("count", originals...)
			s.requireExactTotals()
		})
	}
}

// correctionOfMetadata also changes what the event ID, the fingerprint and the ordering key are read from.
func correctionOfMetadata(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start(idempotency.WithKey(idempotency.MetadataKey("ref")),
		idempotency.WithOrderingKey("order"))
	send := func(ref, zip string, payload []byte) {
		msg := message.NewMessage("", payload)
		msg.Metadata = message.Metadata{"ref": ref, "zip": zip, "order": "O-1", "name": "Placed", "trace": "\xff"}
		require.NoError(t, s.broker.Publish("orders", msg))
	}
	sendOriginals := func() {
		send("A", "bad", nil)
		send("B", "bad", []byte("B "))
	}
	sendOriginals()

	for _, handler := range []string{"label", "batch"} {
		s.run("correct", handler, "B", "--set-metadata", "zip=5003", "--set-metadata", "order=O-2")
		require.NoError(t, s.correct(handler, "B", "second "))
		s.run("correct", handler, "A", "--set-metadata", "zip=still bad", "--set-metadata", "ref=C", "--remove-metadata", "name")
		await.Value(t, 2, func() int { return s.parked(handler)[0].Attempts })
		send("A", "bad", nil)
		require.Len(t, s.parked(handler), 2)
		s.requireExactTotals()

		content, err := parked.Store(s).ParkingTable().Content(t.Context(), s.parked(handler)[0].ID, 1000)
		require.NoError(t, err)
		require.Equal(t, message.Metadata{"ref": "C", "zip": "still bad", "order": "O-1", "trace": "\xff"}, content.Metadata)
		require.Nil(t, content.Payload, "a tombstone stays one")

		s.run("correct", handler, "A", "--set-metadata", "zip=0150")
		s.awaitSeen(handler, "0150", "second 5003")
	}
	sendOriginals()
	send("C", "9008", nil)

	require.Empty(t, s.parked(""), "copies of the originals are duplicates")
	s.awaitSeen("label", "0150", "second 5003", "9008")
	s.awaitSeen("batch", "0150", "second 5003", "9008")
	s.awaitSeen("count", "bad", "B bad", "9008")
	s.requireExactTotals()
	require.NotContains(t, s.run("changes", "label"), "still bad")
}

func correctionOfMetadataGivesAnID(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("", "placed")

	s.run("correct", "label", fmt.Sprint("+", s.parked("label")[0].ID), "--set-metadata", "event_id=A")

	s.awaitSeen("label", "placed")
	s.send("A", "placed")
	s.awaitSeen("label", "placed")
}

func (s *service) requireExactTotals() {
	s.t.Helper()
	stored := dbtest.SelectInt(s.t, s.Pool, "select coalesce(sum(bytes), 0) from idempotency_parked")
	require.Equal(s.t, stored, dbtest.SelectInt(s.t, s.Pool, "select coalesce(sum(line_bytes), 0) from idempotency_parked"))
	require.Equal(s.t, stored, dbtest.SelectInt(s.t, s.Pool, "select sum(bytes) from idempotency_parked_name"))
}

func correctionOnThePage(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.park("1", `{"order":9007199254740993,"zip":"bad"}`)
	const query, edited = "do=correct&of=label&id=1", "{\r\n  \"order\": 9007199254740993,\r\n  \"zip\": \"5003\"\r\n}"
	_, text := s.page(query, nil)
	post := func(payload string, wantCode int, wantText string) {
		t.Helper()
		var code int
		code, text = s.page(query, formOf(text, payload))
		require.Equal(t, wantCode, code)
		require.Contains(t, text, wantText)
		noCR := strings.NewReplacer("\r", "")
		require.Contains(t, noCR.Replace(text), noCR.Replace(payload)+"</textarea>", "the page keeps the text")
	}

	post(strings.Replace(edited, ",", "", 1), http.StatusUnprocessableEntity, "fix line 3")
	post(`"`+strings.Repeat("x", 1<<20)+`"`, http.StatusUnprocessableEntity, "larger than the limit of 1 MiB")
	post(`{"zip":"first thought"}`, http.StatusOK, `-   "zip": "bad"`)
	post(edited, http.StatusConflict, `+   "zip": "5003"`)
	require.NoError(t, s.correct("label", "1", `{"zip":"of a colleague"}`))
	post(edited, http.StatusConflict, `"zip": "of a colleague"`)
	post(edited, http.StatusOK, `-   "zip": "of a colleague"`)
	s.Exec(t, "update idempotency_parked set held_until = due_at * 2")
	post(edited, http.StatusUnprocessableEntity, "the event is being retried right now")
	s.Exec(t, "update idempotency_parked set held_until = 0")
	code, _ := s.page(query, formOf(text, edited))

	require.Equal(t, http.StatusSeeOther, code)
	var notes, original string
	require.NoError(t, s.Pool.QueryRowContext(t.Context(), "select context, payload from idempotency_parked").Scan(&notes, &original))
	require.Contains(t, notes, `"later":1`)
	require.Contains(t, original, "bad")
	s.start()
	s.awaitSeen("label", `{"order":9007199254740993,"zip":"5003"}`)
}

func correctionsThatAreRefused(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("reused", "first")
	s.send("reused", "second")
	s.send("placed", `"bad"`)

	for payload, want := range map[string]string{"": "is empty", `"bad"`: "is the same", "{": "is no longer valid JSON", strings.Repeat("1", 16<<20+1): "limit of 16 MiB"} {
		require.ErrorContains(t, s.correct("label", "placed", payload), want)
	}
	require.ErrorContains(t, s.correct("label", "reused", "third"), "has already been processed, skipped or discarded")
	require.ErrorContains(t, s.correct("count", "placed", "1"), "no match was found")
	stale := parked.Correction{Name: "label", ID: s.parked("label")[1].ID, Payload: []byte("1"), Replaces: []byte("2")}
	require.ErrorIs(t, parked.Store(s).ParkingTable().Correct(t.Context(), stale), parked.ErrChanged)

	s.send("behind", "1")
	tx, _, err := s.Claim(t.Context(), idempotency.Claim{SubscriberID: "label", EventID: "behind"})
	require.NoError(t, err)
	require.NoError(t, tx.Commit(t.Context(), nil))
	require.ErrorContains(t, s.correct("label", "behind", "2"), "has already been processed, skipped or discarded")

	require.Zero(t, dbtest.SelectInt(t, s.Pool, "select count(*) from idempotency_change"))
	require.NotContains(t, s.run("event", "placed"), "corrected")
}

func correctionUnderAReplayHorizon(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start(idempotency.WithReplayHorizon(time.Hour, func(msg *message.Message, _ string) (time.Time, error) {
		if !strings.HasSuffix(string(msg.Payload), "today") {
			return time.Time{}, errors.New("no time")
		}
		return time.Now(), nil
	}))
	s.send("placed", "bad today")
	s.send("paid", "paid today")

	require.NoError(t, s.correct("label", "placed", "good"))
	await.Value(t, 2, func() int { return s.parked("label")[0].Attempts })
	require.NoError(t, s.correct("label", "placed", "good today"))

	s.awaitSeen("label", "good today", "paid today")
	s.send("old", "long ago")
	require.ErrorContains(t, s.correct("label", "old", "today"), "rejected as older than the replay horizon")
}

func correctionGivesAnID(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start(idempotency.WithKey(func(msg *message.Message) (id string, err error) { return strconv.Unquote(string(msg.Payload)) }))
	s.send("uuid", `"cut`)

	require.NoError(t, s.correct("label", fmt.Sprint(s.parked("label")[0].ID), `"cut"`))

	s.awaitSeen("label", `"cut"`)
	s.requireShown("uuid", "corrected the event")
	s.send("", `"cut"`)
	s.awaitSeen("label", `"cut"`)
}

// correctionAfterADiscard follows the advice for a producer's correction that comes too late.
func correctionAfterADiscard(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("placed", "bad")
	s.run("discard-parked", "label", "placed")
	s.send("placed", "good")
	s.requireShown("placed", "An earlier event with the same ID was discarded", "Never send a correction with a new event ID")

	s.run("discard-parked", "label", "placed")
	s.run("forget", "label", "placed")
	s.send("placed", "good")
	s.run("discard-parked", "count", "placed")

	s.awaitSeen("label", "good")
	s.awaitSeen("count", "bad")
}
