package costtest

import (
	"cmp"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// Outboxes checks that operators read only the beginning of a backlog, although the statistics are those of an empty table.
func (m *Meter) Outboxes(t *testing.T) {
	t.Helper()
	// MySQL also counts the rows of its catalogue, which has the tables of other tests.
	const name, messages, catalogue = "idempotency_outbox", 40_000, 15_000
	ctx := t.Context()
	require.NoError(t, outbox.Migrate(ctx, cmp.Or(m.Others, m.Pool), outbox.WithSchema(m.Schema)))
	m.Load(t, m.Analyze+"{schema}."+name)
	columns, values := ` ("offset", uuid, transaction_id)`, "3 * i + 1, '', '1'"
	if m.Dialect.IsEmbedded() {
		columns, values = " (id, envelope)", "3 * i + 1, ''"
	} else if m.Dialect != (tables.PostgreSQL{}) {
		columns, values = " (id, created_at, envelope)", "3 * i + 1, utc_timestamp(6), ''"
	}
	// The first message was refused long before the others came.
	m.Insert(t, name+columns, values, 0, 1)
	m.Insert(t, name+columns, values, 1_000_001, 1_000_000+messages)
	m.start(t)
	boxes := m.parts.Outboxes

	var all []idempotency.OutboxStats
	var first *outboxes.Message
	for _, op := range []Operation{
		{"List", catalogue + 10_000, func() (err error) {
			all, err = boxes.ListReadable(ctx)
			return err
		}},
		{"Message", catalogue, func() (err error) {
			first, err = boxes.Message(ctx, name, 0, 100)
			return err
		}},
		{"Discard", catalogue, func() error { return dbtest.ErrorOf(boxes.Discard(ctx, name, first.Number, first.Stamp)) }},
	} {
		before := m.Reads()
		require.NoError(t, op.Run(), op.Name)
		reads := m.Reads() - before
		t.Logf("%s: %d rows", op.Name, reads)
		require.LessOrEqual(t, reads, op.Limit, op.Name)
	}

	all = slices.DeleteFunc(all, func(s idempotency.OutboxStats) bool { return s.Name != name })
	require.EqualValues(t, messages, all[0].Messages, "the estimate is wrong")

	m.scanForKey(t, messages, catalogue)
	m.discardTopic(t, messages, catalogue)
	m.outboxFailure(t, catalogue)
}

// scanForKey checks that a scan reads a row twice, for the end of its batch and for its content.
func (m *Meter) scanForKey(t *testing.T, backlog, catalogue int) {
	t.Helper()
	names := []audit.KeyName{{Name: "order_id"}}

	var scans []outboxes.KeyScan
	m.checkReads(t, []Operation{{"ScanForKey", 2*backlog + catalogue, func() (err error) {
		scans, err = m.parts.Outboxes.ScanForKey(t.Context(), names, "4711", 10)
		return err
	}}})

	i := slices.IndexFunc(scans, func(scan outboxes.KeyScan) bool { return scan.Table == "idempotency_outbox" })
	require.NoError(t, scans[i].Err)
	require.Positive(t, scans[i].Scanned)
}

// discardTopic checks that each pass over the backlog reads a row twice, for its size and its
// content, and not once for each batch.
func (m *Meter) discardTopic(t *testing.T, backlog, catalogue int) {
	t.Helper()

	const name, perTable, envelope = "idempotency_outbox", 600, `'{"destination_topic":"gone"}'`
	ctx := t.Context()

	require.NoError(t, outbox.Migrate(ctx, cmp.Or(m.Others, m.Pool), outbox.WithSchema(m.Schema), outbox.WithDelays()))
	m.Load(t, m.Analyze+"{schema}."+name+"_delayed")
	m.Insert(t, name+"_delayed (id, due_at, envelope)", "i + 1, "+m.Ago+", "+envelope, 0, perTable)
	if m.Dialect == (tables.PostgreSQL{}) {
		m.Insert(t, name+` ("offset", uuid, transaction_id, payload)`, "i + 1, '', '1', "+envelope, 0, perTable)
	} else {
		m.Insert(t, name+" (id, created_at, envelope)", "i + 1, "+m.Ago+", "+envelope, 0, perTable)
	}

	var selection *outboxes.Selection
	onePass := 2 * (backlog + 2*perTable)
	recorder := outboxes.Recorder{
		Table:    m.parts.Audit,
		Author:   &audit.Author{},
		Describe: func(outboxes.Message) audit.Subject { return audit.Subject{} },
	}
	m.checkReads(t, []Operation{
		{"Correct a message", 2 * catalogue, func() error {
			first, err := m.parts.Outboxes.Message(ctx, name, outboxes.FirstMessage, outboxes.NoContent)
			if err != nil {
				return err
			}
			return dbtest.ErrorOf(m.parts.Outboxes.Repair(ctx, name, *first, outboxes.Repair{Topic: "gone"}, recorder))
		}},
		{"SelectTopic", onePass + catalogue, func() (err error) {
			selection, err = m.parts.Outboxes.SelectTopic(ctx, name, "gone", func(outboxes.Message) error { return nil })
			return err
		}},
		{"Discard a topic", onePass + 20*perTable, func() error {
			return selection.Discard(ctx, recorder)
		}},
	})
	require.EqualValues(t, 2*perTable, selection.Changed)
}
