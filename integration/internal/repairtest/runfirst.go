package repairtest

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

// requireCapture fails a refund for good if the handler hasn't committed a capture.
func (s *service) requireCapture(msg *message.Message, handler string) error {
	var captures int
	query := "select count(*) from seen where payload = 'capture' and handler = '" + handler + "'"
	if err := s.DB().QueryRowContext(msg.Context(), query).Scan(&captures); err != nil || captures > 0 {
		return err
	}
	return idempotency.Permanent(errors.New("nothing was captured"))
}

func runFirst(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	for _, event := range []string{"refund", "note", "capture", "close"} {
		s.send("O-1/"+event, event)
	}
	require.ErrorContains(t, dbtest.ErrorOf(s.try("", "retry", "--yes", "label", "O-1/capture")), "use run-first")
	require.ErrorContains(t, dbtest.ErrorOf(s.try("", "run-first", "--yes", "label", "O-1/refund")), "isn't waiting behind another")
	require.Contains(t, s.run("event", "O-1/refund"), "you can run that one first")
	require.Contains(t, s.run("event", "O-1/capture"), "run this one first")
	out, err := s.try("no\n", "run-first", "label", "O-1/capture")
	require.ErrorContains(t, err, "you didn't type yes")
	require.Contains(t, out, "will overtake 2 events with the same ordering key: O-1/refund, O-1/note.")
	require.Empty(t, s.changes("label"))

	for _, handler := range []string{"label", "batch"} {
		s.run("run-first", handler, "O-1/capture")
		require.Error(t, dbtest.ErrorOf(s.try("", "run-first", "--yes", handler, "O-1/capture")), "a repeat")

		s.awaitSeen(handler, "capture", "refund", "note", "close")
		require.Equal(t, []string{"run-first O-1/capture"}, s.changes(handler))
	}

	s.send("O-1/capture", "capture")
	s.send("O-1/refund", "refund")
	s.awaitSeen("label", "capture", "refund", "note", "close")
}

func runFirstOnThePage(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.parkBehind("O-1", 0, 23)
	const link = "do=run-first&of=label&id=3"
	_, page := s.page("parked=1", nil)
	require.NotContains(t, page, "do=run-first")
	_, page = s.page("parked=3", nil)
	require.Contains(t, page, link)
	_, question := s.page(link, nil)
	require.Contains(t, question, "will overtake 2 events with the same ordering key: O-1/0, O-1/1.")

	// Someone else moves an event that the question didn't mention.
	require.Regexp(t, `overtake 22 events .* O-1/19, and more\.`, s.run("run-first", "--yes", "label", "O-1/22"))
	code, question := s.page(link, formOf(question, ""))
	require.Equal(t, http.StatusConflict, code)
	require.Contains(t, question, "will overtake 3 events with the same ordering key: O-1/22, O-1/0, O-1/1.")
	code, _ = s.page(link, formOf(question, ""))
	require.Equal(t, http.StatusSeeOther, code)

	_, page = s.page("parked=1", nil)
	require.Regexp(t, `Waiting for</dt>.*>O-1/2<`, page)
	_, page = s.page("event=O-1/2", nil)
	require.Regexp(t, `Behind it</dt>.*>O-1/22<.*>O-1/0<.*>O-1/1<.*>O-1/3<`, page)
	require.Contains(t, page, "ann moved the event ahead of others with the same ordering key for label")
}

// If the moved event fails, it blocks the others like any first event.
func runFirstFails(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.start()
	s.send("O-1/refund", "refund")
	s.send("O-1/capture", "bad capture")

	s.run("run-first", "label", "O-1/capture")

	await.Value(t, parked.Stuck, func() parked.State { return s.parked("label")[1].State })
	require.Equal(t, parked.Behind, s.parked("label")[0].State)
	require.NoError(t, s.correct("label", "O-1/capture", "capture"))
	s.awaitSeen("label", "capture", "refund")
}

func discardKeyAfterRunFirst(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.parkBehind("flood", 0, 203)
	const link = "do=discard-key&of=label&id=202"
	_, question := s.page(link, nil)
	require.Contains(t, question, "and the 1 waiting behind it")
	s.run("run-first", "label", "flood/201")

	_, page := s.page(link, formOf(question, ""))
	require.Contains(t, page, "look up the group or event again")

	s.run("run-first", "label", "flood/202")
	require.Contains(t, s.run("discard-key", "label", "flood/201"), "Discarded 202 events.")
	require.Contains(t, s.changes("label")[:2], "discard-key flood/201", "the first of two transactions must unblock nothing")
	left := s.parked("label")
	require.Len(t, left, 1)
	require.Equal(t, "flood/202", left[0].EventID)
}

// interruptedStore calls a function before it lists parked events.
type interruptedStore struct {
	operator.Store
	table interruptedTable
}

func (s interruptedStore) ParkingTable() parked.Table { return s.table }

type interruptedTable struct {
	parked.Table
	beforeList func(q parked.Query)
}

func (t interruptedTable) List(ctx context.Context, q parked.Query) ([]parked.Summary, error) {
	t.beforeList(q)
	return t.Table.List(ctx, q)
}

// The command reads the events behind number 2, while someone moves the event that its next page starts from.
func discardKeyDuringRunFirst(t *testing.T, d dbtest.Driver) {
	for _, moved := range []int64{2, 3} {
		s := newService(t, d)
		s.parkBehind("O-1", 0, 3)
		table := parked.Store(s).ParkingTable()
		move := sync.OnceFunc(func() { require.NoError(t, table.RunFirst(t.Context(), moved, 1)) })
		s.view = interruptedStore{s.view, interruptedTable{table, func(q parked.Query) {
			if q.After == moved {
				move()
			}
		}}}

		_, err := s.try("", "discard-key", "--yes", "label", "+2")

		require.ErrorIs(t, err, parked.ErrChanged)
		require.Len(t, s.parked("label"), 3)
	}
}
