package postgres_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/background"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/postgres"
)

func TestRefusedClaimKeepsItsConnection(t *testing.T) {
	t.Parallel()
	config := pgtest.Config(t, 1)
	config.ConnConfig.RuntimeParams["search_path"] = pgtest.Schema(t)
	pool := pgtest.Open(t, config)
	store, err := postgres.Open(t.Context(), pool)
	require.NoError(t, err)
	run := func(command string) {
		require.NoError(t, operator.Run(t.Context(), store, []string{command, "--yes", "shipping"}, nil, t.Output()))
	}
	claim := idempotency.Claim{SubscriberID: "shipping", EventID: "1"}
	run("pause")
	connections := pool.Stat().NewConnsCount()

	for range 3 {
		require.ErrorIs(t, stores.Commit(t.Context(), store, claim), pause.ErrRefused)
	}

	require.Equal(t, connections, pool.Stat().NewConnsCount())
	run("resume")
	require.NoError(t, stores.Commit(t.Context(), store, claim))
}

func TestPausePollReadsNoOtherClaims(t *testing.T) {
	t.Parallel()
	const claims, handlers = 20_000, 100

	for name, change := range map[string]string{
		"Collation": `alter table idempotency_claim alter subscriber_id type text collate "en-x-icu"`,
		"Policy": `alter table idempotency_claim enable row level security;
			create policy service on idempotency_claim using (current_user like 'pg%')`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config, schema := pgtest.Config(t, 1), pgtest.Schema(t)
			config.ConnConfig.RuntimeParams["search_path"] = schema
			admin := pgtest.Open(t, config.Copy())
			require.NoError(t, postgres.Migrate(t.Context(), admin))
			_, err := admin.Exec(t.Context(), fmt.Sprintf(`%s;
				grant usage on schema %[2]s to pg_monitor;
				grant all on all tables in schema %[2]s to pg_monitor;
				insert into idempotency_claim (subscriber_id, event_id, topic)
				select 'ship', n::text, '' from generate_series(1, %d) n union select '(paused) "é,7', 'pause@0', '';
				analyze idempotency_claim`, change, schema, claims))
			require.NoError(t, err)
			config.ConnConfig.RuntimeParams["role"] = "pg_monitor"
			pool := pgtest.Open(t, config)
			store, err := postgres.New(t.Context(), pool)
			require.NoError(t, err)

			// The first poll gets the result of a query that ran before the handler was known.
			for i := range handlers {
				for _, poll := range []*background.Poll{background.NewPoll(time.Hour), background.NewFreshPoll(time.Hour)} {
					record, err := store.Lookup(background.WithPoll(t.Context(), poll), idempotency.Key(pause.Key(fmt.Sprint(`"é,`, i))))
					require.NoError(t, err)
					require.Equal(t, i == 7, record != nil)
				}
			}

			// A session reports its statistics when it ends.
			pool.Close()
			var scans, scannedRows int
			await.True(t, func() bool {
				const query = "select seq_scan + idx_scan, seq_tup_read from pg_stat_user_tables where relid = 'idempotency_claim'::regclass"
				require.NoError(t, admin.QueryRow(t.Context(), query).Scan(&scans, &scannedRows))
				return scans >= handlers
			})
			require.Less(t, scannedRows, claims)
		})
	}
}
