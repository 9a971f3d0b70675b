package repairtest

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/failurelog"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/operator"
)

var purgeCaptures = []string{"purge-calls", "capture", "--older-than", "30d"}

func daysAgo(days int) time.Time { return time.Now().UTC().AddDate(0, 0, -days) }

// ago returns a time as SQL.
func (s *service) ago(days int) string {
	layout := tables.SQLiteTimeLayout
	if s.Is("MySQL") {
		layout = tables.MySQLTimeLayout
	}
	return "'" + daysAgo(days).Format(layout) + "'"
}

// answeredCalls stores calls that were made so many days ago.
func (s *service) answeredCalls(name string, days int, keys ...string) {
	var rows []string
	for _, key := range keys {
		rows = append(rows, fmt.Sprintf("('%s', '%s', '{}', '{}', %[3]s, 1, '', %[3]s, null, null, null)", name, key, s.ago(days)))
	}
	s.Exec(s.t, "insert into idempotency_call values "+strings.Join(rows, ", "))
}

func (s *service) hasCall(name, key string) bool {
	record, err := s.LookupCall(s.t.Context(), idempotency.CallID{Name: name, Key: key})
	require.NoError(s.t, err)
	return record != nil
}

func (s *service) fail(eventID string, outcome idempotency.Outcome) {
	e := idempotency.FailedEvent{SubscriberID: "label", EventID: eventID, Outcome: outcome}
	require.NoError(s.t, s.SaveFailure(s.t.Context(), e))
}

func purgeCalls(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	var many []string
	for i := range 2000 {
		many = append(many, fmt.Sprint("O-", i))
	}
	s.answeredCalls("capture", 31, many...)
	s.answeredCalls("capture", 29, "O-1 recent")
	s.answeredCalls("capture", 100, "O-2 by hand")
	s.answeredCalls("capture2", 100, "O-3")
	s.run("executed", "capture", "O-2 by hand", "{}")
	s.fail("", idempotency.Refused)
	s.fail("", idempotency.Refused)
	s.fail("twin", idempotency.Conflict)
	s.fail("twin", idempotency.Conflict)

	out, err := s.try("no\n", purgeCaptures...)
	require.ErrorContains(t, err, "you didn't type yes")
	require.Regexp(t, "Would delete 2,000 records of capture from before .* UTC, leaving 2.", out)
	require.Contains(t, s.run("status"), "Call records: ~")

	require.Contains(t, s.run(append(purgeCaptures, "--yes")...), "Deleted 2,000 records")

	require.True(t, s.hasCall("capture", "O-1 recent"))
	require.True(t, s.hasCall("capture", "O-2 by hand"), "its event has yet to be replayed")
	require.True(t, s.hasCall("capture2", "O-3"))
	var status struct{ CallRecords int }
	require.NoError(t, json.Unmarshal([]byte(s.run("status", "--json")), &status))
	require.Equal(t, 3, status.CallRecords)
	require.Contains(t, s.run("changes", ""), "purge-calls")

	// A failed run mustn't make the next one succeed, whereas a purge of the last record must.
	for _, yes := range []string{"--yes", "--yes", "--yes=false"} {
		_, err := s.try("", "purge-calls", "captur", "--older-than=30d", yes)
		require.ErrorContains(t, err, `no calls are named "captur"`)
		s.run("purge-calls", "capture2", "--older-than=30d", yes)
	}
	require.False(t, s.hasCall("capture2", "O-3"))
}

// purgeCallsWaitsForUnfinishedEvents leaves an event unfinished 20 days ago, which keeps the calls of the 30 days before that.
func purgeCallsWaitsForUnfinishedEvents(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	audited := func(action string, days int, position string) {
		s.Exec(t, fmt.Sprintf("insert into idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position) values ('', '', 'label', %s, 'ann', '%s', '%s')", s.ago(days), action, position))
	}
	for reason, leave := range map[string]func(){
		"the event label/1 failed": func() {
			s.fail("1", idempotency.Failed)
			s.Exec(t, "update idempotency_failure set failed_at = "+s.ago(20))
		},
		"the event label/1 was parked": func() {
			s.park("1", "")
			s.Exec(t, fmt.Sprint("update idempotency_parked set parked_at = ", daysAgo(20).UnixMicro()))
			s.park("2", "")
		},
		"label was paused": func() {
			s.Exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values ('(paused) label', 'pause', '', "+s.ago(20)+")")
		},
		"billing was paused": func() {
			s.Exec(t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values ('(paused) billing', 'pause', '', "+s.ago(20)+")")
			s.run("resume", "billing", "--yes")
		},
		"the call refund/1 began": func() {
			s.answeredCalls("refund", 20, "1")
			s.Exec(t, "update idempotency_call set answer = null where name = 'refund'")
		},
		"an event of label was forgotten": func() { audited("forget", 20, "") },
		"a recent replay of label starts": func() { audited("forget-since", 1, "since "+daysAgo(20).Format(time.RFC3339Nano)) },
	} {
		s.answeredCalls("capture", 49, "needed")
		s.answeredCalls("capture", 51, "old")
		leave()

		require.Contains(t, s.run(purgeCaptures...), "counted back from when "+reason)

		require.True(t, s.hasCall("capture", "needed"), reason)
		require.False(t, s.hasCall("capture", "old"), reason)
		for table := range strings.FieldsSeq("call claim failure parked change") {
			s.Exec(t, "delete from idempotency_"+table)
		}
	}

	s.answeredCalls("capture", 31, "old")
	audited("forget", 31, "")
	require.NotContains(t, s.run(purgeCaptures...), "counted back")
	require.False(t, s.hasCall("capture", "old"), "a forgotten event that never returns doesn't stop the cleanup")
}

// slowPerson lets something happen before it answers yes.
type slowPerson func()

func (meanwhile slowPerson) Read(p []byte) (int, error) {
	meanwhile()
	return copy(p, "yes\n"), io.EOF
}

func purgeCallsRefusesIfFailuresHaveNoAge(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	s.answeredCalls("capture", 1000, "needed")
	s.fail("1", idempotency.Failed)

	failAgain := slowPerson(func() { s.fail("1", idempotency.Failed) })
	err := operator.Run(await.Unhurried(t.Context()), s.view, purgeCaptures, failAgain, io.Discard)
	require.ErrorContains(t, err, `the failed event "1" of label may need a call of any age`)

	s.run("dismiss", "label", "1")
	require.NoError(t, s.SaveFailure(t.Context(), failurelog.Overflow("label")))
	require.ErrorContains(t, dbtest.ErrorOf(s.try("yes\n", purgeCaptures...)), "may need a call of any age")
	require.True(t, s.hasCall("capture", "needed"))

	s.run("dismiss", "label", failurelog.OverflowID)
	require.Contains(t, s.run(purgeCaptures...), "Deleted 1 record ")
}

// requirePurgeNeedsGrants expects a role that can't read the audit log, and lets it read that instead of the parked events.
func (s *service) requirePurgeNeedsGrants() {
	s.answeredCalls("capture", 1000, "needed")
	require.ErrorContains(s.t, dbtest.ErrorOf(s.try("yes\n", purgeCaptures...)), "read audit log")

	s.Exec(s.t, "grant select on idempotency_change to {schema}")
	s.Exec(s.t, "revoke all on idempotency_parked from {schema}")
	require.ErrorContains(s.t, dbtest.ErrorOf(s.try("yes\n", purgeCaptures...)), "grant it select on idempotency_parked")
	require.True(s.t, s.hasCall("capture", "needed"))
}
