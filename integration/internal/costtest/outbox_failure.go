package costtest

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
)

// outboxFailure checks that saving and reading a broker's error scans neither the backlog nor the
// audit log.
func (m *Meter) outboxFailure(t *testing.T, catalogue int) {
	t.Helper()

	const name = "idempotency_outbox"
	ctx := t.Context()
	m.Insert(t, "idempotency_change", "i, '', '', "+m.Ago+", 'ann', 'retry', '', null", 0, catalogue+5000)
	first, err := m.parts.Outboxes.Message(ctx, name, outboxes.FirstMessage, outboxes.NoContent)
	require.NoError(t, err)

	writer := outboxes.NewFailureWriter(m.Dialect, m.parts.Tables.Schema+name, false)
	save := func(text string) error {
		return m.parts.Tables.Write(ctx, func(conn tables.Conn) error {
			return dbtest.ErrorOf(writer.Update(ctx, session{conn}, &outboxes.Attempt{Number: first.Number, Error: text}, nil))
		})
	}

	var failure *outboxes.Failure
	m.checkReads(t, []Operation{
		{"Save a failure", 100, func() error { return save("first") }},
		{"Replace a failure", 100, func() error { return save("second") }},
		{"Failure", catalogue, func() (err error) {
			failure, _, err = m.parts.Outboxes.Failure(ctx, name)
			return err
		}},
		{"One look of IsMoving", catalogue + 1000, func() error { return dbtest.ErrorOf(m.parts.Outboxes.IsMoving(ctx, name, time.Time{})) }},
	})
	require.Equal(t, "second", failure.Error)
}

type session struct{ conn tables.Conn }

func (s session) Exec(ctx context.Context, statement string, args ...any) error {
	return dbtest.ErrorOf(s.conn.ExecContext(ctx, statement, args...))
}

func (s session) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return s.conn.QueryContext(ctx, query, args...)
}
