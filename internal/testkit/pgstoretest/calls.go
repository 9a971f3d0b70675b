package pgstoretest

import (
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// testCalls begins calls on a connection that a handler has left in some state. The intent must survive a crash of the server,
// or the call would be made twice.
func testCalls(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.execute(t, `create table {schema}.seen (setting text);
		create function {schema}.look() returns trigger language plpgsql security definer as $$
			begin insert into {schema}.seen values (current_setting('synchronous_commit') || ' ' || new.name); return null; end $$;
		create constraint trigger look after insert on {schema}.idempotency_call deferrable initially deferred for each row execute function {schema}.look()`)
	ledger := s.Store.Store.(idempotency.CallLedger)

	statements := []string{
		"set synchronous_commit = off", "set client_encoding to latin1", "reset all", "set search_path to elsewhere", "set role pg_monitor",
		"set session characteristics as transaction read only",
	}
	for _, statement := range statements {
		tx := s.requireNew(t, statement)
		require.NoError(t, s.handle(tx, statement))
		if err := tx.Commit(t.Context(), nil); err != nil {
			require.Equal(t, idempotency.FaultDatabase, tx.Fault(err), "the claim is made again")
		}

		c := idempotency.CallIntent{Name: "Gebühr", Key: statement}
		record, err := ledger.BeginCall(t.Context(), c)
		// The middleware tries again.
		if err != nil {
			record, err = ledger.BeginCall(t.Context(), c)
		}
		require.NoError(t, err, statement)
		require.Nil(t, record, statement)
	}

	rows, _ := s.beside.Query(t.Context(), "select setting from "+s.Schema+".seen")
	seen, err := pgx.CollectRows(rows, pgx.RowTo[string])
	require.NoError(t, err)
	require.Equal(t, slices.Repeat([]string{"on Gebühr"}, len(statements)), seen)
}
