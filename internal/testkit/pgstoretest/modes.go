package pgstoretest

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// RunModes runs in each query mode of pgx, because each encodes a batch and reports its errors in another way.
func RunModes(t *testing.T, open Open) {
	t.Helper()
	for _, mode := range []pgx.QueryExecMode{
		pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec, pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol,
	} {
		inMode := func(t *testing.T, config *pgxpool.Config) Store {
			config.ConnConfig.DefaultQueryExecMode = mode
			return open(t, config)
		}
		for name, run := range map[string]func(t *testing.T, open Open){
			"OddValues":                testOddValues,
			"HandlerSpoilsTheCommit":   testSpoiledCommit,
			"DeferredErrorIsARollback": testDeferredError,
			"SerializationFailure":     testSerializationFailure,
			"CachedStatementsGoStale":  testStaleStatements,
		} {
			t.Run(name+"/"+mode.String(), func(t *testing.T) {
				t.Parallel()
				run(t, inMode)
			})
		}
	}
}

func testOddValues(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	payloads := [][]byte{nil, {}, []byte("\x00\xff'\\\"{,}"), []byte("NULL")}
	for _, id := range []string{`'`, `"`, `\`, `\'; commit; --`, "$2", "Größe 😀", "NULL", "{a,b}"} {
		var produced []*message.Message
		for _, payload := range payloads {
			produced = append(produced, message.NewMessage(id, payload))
		}
		require.NoError(t, s.requireNew(t, id).Commit(t.Context(), produced))

		record := s.repeat(t, id, 1)

		require.Len(t, record.Produced, len(payloads))
		for i, msg := range record.Produced {
			require.Equal(t, id, msg.UUID)
			require.Equal(t, string(payloads[i]), string(msg.Payload))
		}
	}
}

// testSpoiledCommit checks that the COMMIT which shares a round trip with the check is skipped if the check fails.
func testSpoiledCommit(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.createLabels(t)
	for i, test := range []struct {
		statement string
		want      error
		// rows counts the committed claims, labels and produced messages.
		rows string
	}{
		{"select 1/0", idempotency.ErrRolledBack, "0 0 0"},
		{"discard all", idempotency.ErrRolledBack, "0 0 0"},
		{"rollback and chain; insert into {schema}.label values ('')", idempotency.ErrTxEnded, "0 0 0"},
		{"commit and chain; insert into {schema}.label values ('')", idempotency.ErrTxEnded, "1 1 1"},
		{"commit", idempotency.ErrTxEnded, "1 1 1"},
	} {
		// The first commit must also prepare its statements.
		for round := range 2 {
			s.execute(t, "delete from {schema}.label; delete from {schema}.idempotency_produced_message; delete from {schema}.idempotency_claim")
			tx := s.requireNew(t, "1")
			require.NoError(t, s.handle(tx, "insert into {schema}.label values ('1')"))
			exec := s.Exec
			if errors.Is(test.want, idempotency.ErrTxEnded) {
				exec = s.ExecOnDriver
			}
			_ = exec(t.Context(), tx.Raw(), strings.ReplaceAll(test.statement, "{schema}", s.Schema))

			err := tx.Commit(t.Context(), []*message.Message{message.NewMessage("1", nil)})

			require.ErrorIs(t, err, test.want, test.statement)
			require.Equal(t, idempotency.FaultHandler, tx.Fault(err), test.statement)
			var rows string
			require.NoError(t, s.beside.QueryRow(t.Context(), fmt.Sprintf(`select concat_ws(' ', (select count(*) from %s.idempotency_claim),
				(select count(*) from %[1]s.label), (select count(*) from %[1]s.idempotency_produced_message))`, s.Schema)).Scan(&rows))
			require.Equal(t, test.rows, rows, test.statement)
			require.NoError(t, s.try(t, fmt.Sprint(i, " ", round)).err)
		}
	}
}

// testSerializationFailure lets two events count the labels and add one. The server refuses the second COMMIT.
func testSerializationFailure(t *testing.T, open Open) {
	config := pgtest.Config(t, 3)
	config.ConnConfig.RuntimeParams["default_transaction_isolation"] = "serializable"
	s := setup(t, open, config)
	s.createLabels(t)
	first, second := s.requireNew(t, "1"), s.requireNew(t, "2")
	require.NoError(t, s.handle(first, "select count(*) from {schema}.label; insert into {schema}.label values ('1')"))
	require.NoError(t, s.handle(second, "select count(*) from {schema}.label; insert into {schema}.label values ('2')"))
	require.NoError(t, first.Commit(t.Context(), nil))

	err := second.Commit(t.Context(), nil)

	require.Equal(t, "40001", sqlstate.Of(err))
	require.ErrorIs(t, err, idempotency.ErrRolledBack)
	require.Equal(t, idempotency.FaultDatabase, second.Fault(err))
	require.NoError(t, s.try(t, "2").err)
	s.requireOnce(t, "2")
}

// testStaleStatements changes what the driver has cached. That may cost one attempt, for which the handler is not blamed.
func testStaleStatements(t *testing.T, open Open) {
	s := setup(t, open, pgtest.Config(t, 1))
	s.createLabels(t)
	for i, statement := range []string{
		"deallocate all",
		"discard plans",
		"alter table {schema}.idempotency_claim add note text; alter table {schema}.idempotency_produced_message add note text",
		"alter table {schema}.idempotency_claim alter topic type varchar(300)",
	} {
		require.NoError(t, s.try(t, fmt.Sprint("before ", i)).err)
		tx := s.requireNew(t, fmt.Sprint("change ", i))
		require.NoError(t, s.handle(tx, statement))
		if err := tx.Commit(t.Context(), nil); err != nil {
			require.ErrorIs(t, err, idempotency.ErrRolledBack, statement)
			require.Equal(t, idempotency.FaultDatabase, tx.Fault(err), statement)
		}

		eventID := fmt.Sprint("after ", i)
		if first := s.try(t, eventID); first.err != nil {
			require.Equal(t, idempotency.FaultDatabase, first.fault, "%s: %+v", statement, first)
			require.NoError(t, s.try(t, eventID).err, statement)
		}

		s.requireOnce(t, eventID)
	}
}
