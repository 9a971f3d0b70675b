package repairtest

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/parking"
)

// bulkEvents fills two of a bulk change's transactions, and part of a third.
const bulkEvents = 450

// meteredService has no handlers, so its pool sees only the operator's statements.
type meteredService struct {
	*service
	pool *rewritetest.Pool
}

func newMeteredService(t *testing.T, d dbtest.Driver) meteredService {
	t.Helper()
	source, schema := d.EmptySource(t)
	pool := rewritetest.Open(t, rewritetest.ConnectorFor(dbtest.OpenDB(t, d.SQLName, source, 1).Driver(), source))

	s := &service{Backend: sqltest.Open(t, pool.DB, d.Dialect, schema), Name: d.Name, t: t}
	s.view = operator.WithLogger(s.Store, s.log.Logger())
	return meteredService{service: s, pool: pool}
}

// runWithin runs a command that may send a limited number of statements, and returns its output.
func (s meteredService) runWithin(limit int64, args ...string) string {
	s.t.Helper()
	sent := s.pool.Count("")
	out := s.run(args...)
	s.pool.Reset()

	s.t.Logf("%s: %d statements", args[0], sent.Load())
	if sent.Load() > limit {
		s.t.Errorf("%s sent %d statements, but the limit is %d", args[0], sent.Load(), limit)
	}
	return out
}

func (s meteredService) count(rows string) int {
	return dbtest.SelectInt(s.t, s.Pool, "select count(*) from "+rows)
}

// parkQueues parks events of "label" under the given number of ordering keys. Event i has the ID
// "e<i>", the number i + 1 and a size of 10 bytes. The first event of each key is stuck.
func (s meteredService) parkQueues(keys, eventsPerKey int) {
	blob := func(text string) string {
		if s.Is("SQLite") {
			return "cast('" + text + "' as blob)"
		}
		return "'" + text + "'"
	}

	var rows []string
	for i := range keys * eventsPerKey {
		state, queued := "behind", 0
		if i < keys {
			state, queued = "stuck", eventsPerKey
		}
		hash := sha256.Sum256(fmt.Append(nil, "label\x00e", i))
		rows = append(rows, fmt.Sprintf("('key %d', %d, '%s', %d, %d, '%x', 'e%d', %s, 'label', 'label', 10, 'c', '%s', 1, 1, 1, false, 1, 1, 1, %s)",
			i%keys, i+1, state, queued, 10*queued, hash[:16], i, blob(fmt.Sprint("payload ", i)), parked.GroupOf(""), blob("{}")))
	}

	s.Exec(s.t, `insert into idempotency_parked (line, place, state, line_events, line_bytes, event_hash, event_id, payload, name, subscriber_id,
		bytes, content_hash, error_group, joined, attempts, failures, despite_claim, parked_at, failed_at, due_at, metadata) values `+strings.Join(rows, ", "))
	s.Exec(s.t, fmt.Sprintf("insert into idempotency_parked_name (name, revision, events, bytes) values ('label', 1000000, %d, %d)", len(rows), 10*len(rows)))
}

func exportReadsPages(t *testing.T, d dbtest.Driver) {
	s := newMeteredService(t, d)
	s.parkQueues(bulkEvents, 3)

	out := s.runWithin(40, "export", "label")

	var entries []struct {
		Parked struct {
			EventID string
			Content parking.Content
		}
	}
	require.NoError(t, json.Unmarshal([]byte(out), &entries))
	require.Len(t, entries, 3*bulkEvents)
	for i, entry := range entries {
		require.Equal(t, fmt.Sprint("e", i), entry.Parked.EventID)
		require.Equal(t, fmt.Sprint("payload ", i), string(entry.Parked.Content.Payload))
	}

	// The sizes are inflated, which saves storing large messages. They make pages of 2, 1, 1 and 1.
	s.Exec(t, "delete from idempotency_parked where id > 5")
	s.Exec(t, "update idempotency_parked set bytes = case id when 4 then 9000000 else 2000000 end")
	pages := s.pool.Count(`substr\(payload`)
	require.Contains(t, s.run("export", "label"), `"e4"`)
	require.EqualValues(t, 4, pages.Load())
}

func parkedEventsChangeInPages(t *testing.T, d dbtest.Driver) {
	s := newMeteredService(t, d)
	s.parkQueues(bulkEvents, 3)

	s.runWithin(90, "discard-group", "--yes", "label", parked.GroupOf(""))

	require.Equal(t, bulkEvents, s.count("idempotency_change where action = 'discard-group'"))
	require.Equal(t, bulkEvents, s.count(fmt.Sprintf(`idempotency_parked where id <= %d
		and state = 'retrying' and due_at > 1 and joined > 1000000 and line_events = 2 and line_bytes = 20`, 2*bulkEvents)))
	require.Equal(t, bulkEvents, s.count("idempotency_parked where state = 'behind' and due_at = 1 and line_events = 0"))

	s.runWithin(70, "retry-all", "--yes", "label")

	require.Equal(t, bulkEvents, s.count("idempotency_change where action = 'retry-all'"))
}

func orderingKeyIsDiscardedInPages(t *testing.T, d dbtest.Driver) {
	s := newMeteredService(t, d)
	s.parkQueues(2, bulkEvents)

	s.runWithin(110, "discard-key", "--yes", "label", "e2")

	require.Equal(t, bulkEvents-1, s.count("idempotency_change where action = 'discard-key'"))
	require.Equal(t, 1, s.count("idempotency_parked where line = 'key 0'"))
	require.Equal(t, 1, s.count(`idempotency_parked where id = 1
		and state = 'stuck' and due_at = 1 and joined = 1 and line_events = 1 and line_bytes = 10`))
}

func failuresAreDismissedInPages(t *testing.T, d dbtest.Driver) {
	s := newMeteredService(t, d)
	const failedAt = "'2020-01-02 03:04:05'"
	rows := []string{
		"('label', '', 'timeout', 'orders', 'failed', " + failedAt + ")",
		"('label', 'other', 'no such card', 'orders', 'failed', " + failedAt + ")",
		"('count', 'e1', 'timeout', 'orders', 'failed', " + failedAt + ")",
	}
	for i := range bulkEvents - 1 {
		rows = append(rows, fmt.Sprintf("('label', 'e%d', 'timeout', 'orders', 'failed', %s)", i, failedAt))
	}
	const insert = "insert into idempotency_failure (subscriber_id, event_id, error, topic, outcome, failed_at) values "
	s.Exec(t, insert+strings.Join(rows, ", "))
	args := []string{"dismiss-group", "--yes", "label", parked.GroupOf("timeout")}

	// A page's audit records commit with its deletion.
	var err error
	s.pool.FailNth(2, "delete .*idempotency_failure", func() { _, err = s.try("", args...) })
	require.ErrorContains(t, err, rewritetest.Cause)
	require.Equal(t, len(rows), s.count("idempotency_failure")+s.count("idempotency_change"))
	remaining := s.count("idempotency_failure") - 2

	out := s.runWithin(30, args...)

	require.Contains(t, out, fmt.Sprintf("Dismissed %d events", remaining))
	require.Equal(t, 2, s.count("idempotency_failure"))
	require.Equal(t, bulkEvents, s.count("idempotency_change where action = 'dismiss-group' and subscriber_id = 'label'"))
	require.Equal(t, 1, s.count("idempotency_change where event_id = 'e1'"))

	// A lookup deletes the errors of events that have been processed since.
	s.Exec(t, "delete from idempotency_failure")
	s.Exec(t, insert+strings.Join(rows, ", "))
	s.Exec(t, `insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at)
		select subscriber_id, event_id, topic, failed_at from idempotency_failure where event_id like 'e%'`)
	deletes := s.pool.Count("delete .*idempotency_failure")

	s.run("event", "unknown")

	require.EqualValues(t, 4, deletes.Load())
	require.Equal(t, 2, s.count("idempotency_failure"))
}
