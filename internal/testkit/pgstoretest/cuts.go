package pgstoretest

import (
	"errors"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// RunCuts breaks the connection of one event after another, each time one message of the protocol later. On a fresh connection, the
// driver also prepares statements.
func RunCuts(t *testing.T, open Open) {
	t.Helper()
	for name, isUsed := range map[string]bool{"Fresh": false, "Used": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			// With the real clock, a slow COMMIT or an idle connection would add messages.
			pgtest.Simulate(t, func(t *testing.T) { testCuts(t, open, isUsed) })
		})
	}
}

func testCuts(t *testing.T, open Open, isUsed bool) {
	cutter := &pgtest.Cutter{}
	s := setup(t, open, cutter.Config(t))
	s.createLabels(t)
	var attempts []attempt
	for hasCut := true; hasCut; {
		n := len(attempts) + 1
		s.connect(t)
		if isUsed {
			require.NoError(t, s.try(t, fmt.Sprint("before ", n)).err)
		}

		hasCut = cutter.Cut(n, func() { attempts = append(attempts, s.try(t, fmt.Sprint(n))) })
	}

	t.Logf("%d cuts", len(attempts)-1)
	seen := make(map[string]bool)
	for _, a := range attempts {
		// The claim waits until the server has noticed the lost connection.
		again := s.try(t, a.eventID)
		require.NoError(t, again.err)
		isCommitted := again.step == "duplicate"
		s.requireOnce(t, a.eventID)
		if a.err == nil {
			require.True(t, isCommitted, "%+v", a)
			continue
		}
		require.False(t, isCommitted && errors.Is(a.err, idempotency.ErrRolledBack), "%+v", a)
		require.Equal(t, idempotency.FaultDatabase, a.fault, "%+v", a)
		seen[fmt.Sprint(a.step, " ", isCommitted)] = true
	}
	require.Equal(t, map[string]bool{"claim false": true, "handler false": true, "commit false": true, "commit true": true}, seen)
}

// testSessionEndsInThePool allows one failure, because a pool does not ping a connection that was just in use.
func testSessionEndsInThePool(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.createLabels(t)
	tx := s.requireNew(t, "before")
	require.NoError(t, s.handle(tx, "insert into {schema}.label values (pg_backend_pid())"))
	require.NoError(t, tx.Commit(t.Context(), nil))
	var pid uint32
	require.NoError(t, s.beside.QueryRow(t.Context(), "select event_id::int from "+s.Schema+".label").Scan(&pid))
	s.execute(t, pgtest.Terminate(pid))

	if first := s.try(t, "after"); first.err != nil {
		require.Equal(t, "claim", first.step)
		require.NoError(t, s.try(t, "after").err)
	}

	s.requireOnce(t, "after")
}

func (s suite) createLabels(t *testing.T) {
	t.Helper()
	s.execute(t, "create table {schema}.label (event_id text)")
}

// connect gives the pool a connection, without preparing the statements of an event.
func (s suite) connect(t *testing.T) {
	t.Helper()
	_, err := s.Store.Store.(idempotency.Operator).Lookup(t.Context(), claimOf("none").Key)
	require.NoError(t, err)
}

// attempt says at which step an attempt has ended, and why.
type attempt struct {
	eventID, step string
	err           error
	fault         idempotency.Fault
}

// try processes an event as the middleware does. Its handler inserts a label and returns a message.
func (s suite) try(t *testing.T, eventID string) attempt {
	t.Helper()
	tx, record, err := s.Claim(t.Context(), claimOf(eventID))
	if record != nil {
		return attempt{eventID: eventID, step: "duplicate"}
	}
	if err != nil {
		// The middleware blames the database for each other error of a claim.
		require.NotErrorIs(t, err, idempotency.ErrInvalidKey)
		return attempt{eventID, "claim", err, idempotency.FaultDatabase}
	}
	if err := s.handle(tx, "insert into {schema}.label (event_id) values ('"+eventID+"')"); err != nil {
		_ = tx.Rollback(t.Context())
		return attempt{eventID, "handler", err, tx.Fault(err)}
	}
	if err := tx.Commit(t.Context(), []*message.Message{message.NewMessage(eventID, nil)}); err != nil {
		return attempt{eventID, "commit", err, tx.Fault(err)}
	}
	return attempt{eventID: eventID, step: "done"}
}

// requireOnce checks that one label and one produced message of an event are committed.
func (s suite) requireOnce(t *testing.T, eventID string) {
	t.Helper()
	for _, table := range []string{"label", "idempotency_produced_message"} {
		var rows int
		require.NoError(t, s.beside.QueryRow(t.Context(), "select count(*) from "+s.Schema+"."+table+" where event_id = $1", eventID).Scan(&rows))
		require.Equal(t, 1, rows, "rows of event %s in %s", eventID, table)
	}
}
