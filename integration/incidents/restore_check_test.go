package incidents

import (
	"bytes"
	"encoding/csv"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// TestRestoreCheck gives restore-check.sql each way in which an event can come back, or
// fail to. The old database has processed the events a, b and c.
//
//nolint:paralleltest // The cases share a database.
func TestRestoreCheck(t *testing.T) {
	const (
		oneMissing  = "1\n" + labels + "|1\n"
		unfinished  = "Missing, but parked or failed (see unfinished.csv): 1\n"
		stillParked = "Not missing, but parked as in the old database: "
		rewind      = "events are missing"
		repair      = "repair them"
	)
	d := newDrill(t)

	for _, c := range []struct {
		name string
		// before changes the old database, and after turns it into the restored one.
		before, after   func()
		output, failure string
		// missing and unfinished are the event IDs in the files with those names.
		missing, unfinished []string
	}{
		{name: "NothingIsLost", output: "0\n"},
		{
			name:   "EventIsLost",
			after:  func() { d.lose("c") },
			output: oneMissing, failure: rewind, missing: []string{"c"},
		},
		{
			name:   "EventsAreStillParked",
			before: func() { d.park(labels, "first", "behind") },
			output: "0\n" + stillParked + "2\n",
		},
		{
			name:   "ParkedEventIsProcessed",
			before: func() { d.park(labels, "p") },
			after:  func() { d.unparkAll(); d.deliver(rightLabel, "p") },
			output: "0\n",
		},
		{
			name:   "ParkedEventIsLost",
			before: func() { d.park(labels, "p") },
			after:  func() { d.unparkAll(); d.park(history, "p") },
			output: oneMissing, failure: rewind, missing: []string{"p"},
		},
		{
			name:   "ParkedEventHidesNoLoss",
			before: func() { d.park(labels, "p") },
			after:  func() { d.lose("c") },
			output: oneMissing + stillParked + "1\n", failure: rewind, missing: []string{"c"},
		},
		{
			name:   "ProcessedEventIsParked",
			after:  func() { d.lose("c"); d.park(labels, "c") },
			output: oneMissing + unfinished, failure: repair, missing: []string{"c"}, unfinished: []string{"c"},
		},
		{
			name:   "ProcessedEventHasFailed",
			after:  func() { d.lose("c"); d.saveFailure("c") },
			output: oneMissing + unfinished, failure: repair, missing: []string{"c"}, unfinished: []string{"c"},
		},
		{
			name:   "EventIsParkedForLackOfAnother",
			after:  func() { d.lose("b", "c"); d.park(labels, "c") },
			output: "2\n" + labels + "|2\n" + unfinished, failure: rewind, missing: []string{"b", "c"}, unfinished: []string{"c"},
		},
		{
			name:   "ConflictDoesNotReplaceItsOriginal",
			before: func() { d.parkConflict("c") },
			after:  func() { d.lose("c") },
			output: oneMissing + unfinished, failure: repair, missing: []string{"c"}, unfinished: []string{"c"},
		},
		{
			name: "PausesAndReplaysAreNotEvents",
			before: func() {
				const insert = "insert into idempotency_claim (subscriber_id, event_id, topic) select unnest($1::text[]), $2, ''"
				must(d.pool.Exec(t.Context(), insert, []string{pause.Prefix + labels, pause.ReplayPrefix + labels}, pause.EventID))
			},
			after:  func() { d.lose(pause.EventID) },
			output: "0\n",
		},
		{name: "DeadLetterIsNotExpected", before: func() { d.saveFailure("dead") }, output: "0\n"},
		// A claim that has expired can't be told from one that was lost, so the runbook leaves that to the reader.
		{
			name:   "OldestClaimIsGone",
			after:  func() { d.lose("a") },
			output: oneMissing, failure: rewind, missing: []string{"a"},
		},
		{
			name:   "TimesWereNotSaved",
			before: func() { d.park(labels, "p") },
			after:  func() { require.NoError(d.t, os.Remove(filepath.Join(d.dir, "saved", "times.csv"))) },
			output: oneMissing + unfinished, failure: repair, missing: []string{"p"}, unfinished: []string{"p"},
		},
		// This case comes last, because the others need the tables.
		{
			name:   "OptionalTablesAreAbsent",
			before: func() { d.exec("drop table idempotency_parked, idempotency_parked_name, idempotency_failure") },
			output: "0\n",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			d.t = t
			d.exec("delete from idempotency_claim; delete from idempotency_failure")
			d.unparkAll()
			d.deliver(rightLabel, "a", "b", "c")
			if c.before != nil {
				c.before()
			}
			d.succeed("rm -rf saved; SAVE_FROM=2020-01-01\n" + d.block("restore-save.sql"))
			if c.after != nil {
				c.after()
			}

			out, err := d.shell(d.block("restore-check.sql"), "")

			if c.failure == "" {
				require.NoError(t, err, out)
				require.Equal(t, c.output, out)
			} else {
				require.Error(t, err, out)
				require.Regexp(t, "^"+regexp.QuoteMeta(c.output)+".*ERROR.*"+c.failure, out)
			}
			require.ElementsMatch(t, c.missing, d.listed("missing.csv"))
			require.ElementsMatch(t, c.unfinished, d.listed("unfinished.csv"))
		})
	}
}

func (d *drill) lose(eventIDs ...string) {
	must(d.pool.Exec(d.t.Context(), "delete from idempotency_claim where event_id = any ($1)", eventIDs))
}

// park parks events with one ordering key, so the later ones wait behind the first.
func (d *drill) park(subscriberID string, eventIDs ...string) {
	failure := parked.Failure{State: parked.Stuck, Error: "no zip"}
	for _, id := range eventIDs {
		e := parked.Event{Name: subscriberID, SubscriberID: subscriberID, EventID: id, Key: "O-1", Message: message.NewMessage(id, nil)}
		require.NoError(d.t, parked.Store(d.store).ParkingTable().Park(d.t.Context(), e, failure, parked.Limits{}))
		failure = parked.Failure{State: parked.Behind}
	}
}

func (d *drill) unparkAll() {
	d.exec("delete from idempotency_parked; delete from idempotency_parked_name")
}

func (d *drill) saveFailure(eventID string) {
	e := idempotency.FailedEvent{SubscriberID: labels, EventID: eventID, Outcome: idempotency.Failed, Error: "no zip"}
	require.NoError(d.t, d.store.SaveFailure(d.t.Context(), e))
}

// listed returns the event IDs in a file that the check has written.
func (s *shop) listed(name string) (eventIDs []string) {
	content, err := os.ReadFile(filepath.Join(s.dir, name))
	require.NoError(s.t, err)
	for _, record := range must(csv.NewReader(bytes.NewReader(content)).ReadAll()) {
		eventIDs = append(eventIDs, record[1])
	}
	return eventIDs
}
