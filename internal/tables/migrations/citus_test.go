package migrations_test

import (
	"database/sql"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/citustest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/postgres"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// citusCatalogue stands in for Citus with one distributed table. The tests in integration/long/citus need a real cluster.
const citusCatalogue = `create table label ();
	create table pg_dist_partition as select 'label'::regclass as logicalrelid;
	grant select on pg_dist_partition to public;
	create function citus_add_local_table_to_metadata(regclass) returns void language sql as 'insert into pg_dist_partition values ($1)'`

const commitsApart = "separately from your distributed tables"

func TestCitusIsReportedByStores(t *testing.T) {
	t.Parallel()
	const (
		drop    = "drop trigger two_phase on idempotency_claim;"
		execute = " execute function idempotency_two_phase()"
		replace = "create or replace function idempotency_two_phase() returns trigger language plpgsql as "
		revoke  = "revoke delete on idempotency_two_phase from public;"
		nodes   = "delete from pg_dist_partition; create table pg_dist_node (groupid int); grant select on pg_dist_node to public;"
	)
	for name, c := range map[string]struct{ change, want string }{
		"AsInTheGuide":     {"select", ""},
		"NoCitus":          {drop + "drop table pg_dist_partition", ""},
		"OtherName":        {"alter trigger two_phase on idempotency_claim rename to other", ""},
		"AlwaysEnabled":    {"alter table idempotency_claim enable always trigger two_phase", ""},
		"OtherSpelling":    {replace + "'BEGIN -- for Citus\nDELETE\nFROM Idempotency_Two_Phase;\nRETURN NULL; END'", ""},
		"SecurityDefiner":  {revoke + "alter function idempotency_two_phase security definer", ""},
		"OnlyOnOutboxes":   {drop, commitsApart},
		"Disabled":         {"alter table idempotency_claim disable trigger two_phase", commitsApart},
		"OnlyForReplicas":  {"alter table idempotency_claim enable replica trigger two_phase", commitsApart},
		"OnUpdate":         {drop + "create trigger two_phase before update on idempotency_claim" + execute, commitsApart},
		"WithCondition":    {drop + "create trigger two_phase before insert on idempotency_claim when (false)" + execute, commitsApart},
		"DeletesNothing":   {replace + "'begin -- delete from idempotency_two_phase;\nreturn null; end'", commitsApart},
		"NotManaged":       {"delete from pg_dist_partition where logicalrelid <> 'label'::regclass", commitsApart},
		"OnlyWorkersSoFar": {drop + nodes + "insert into pg_dist_node values (0), (1)", commitsApart},
		"OnlyInstalled":    {drop + nodes + "insert into pg_dist_node values (0)", "before you distribute any of your own"},
		"NoGrant":          {revoke, "grant the role DELETE"},
		"HiddenCatalogue":  {"revoke select on pg_dist_partition from public", "can't check whether Citus"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newStandIn(t, c.change)
			var onPgx, onSQL logtest.Log

			_, pgxErr := postgres.Open(t.Context(), s.pool, postgres.WithSchema(s.schema), postgres.WithLogger(onPgx.Logger()))
			_, sqlErr := sqlstore.New(t.Context(), s.db, sqlstore.PostgreSQL(), sqlstore.WithLogger(onSQL.Logger()))

			for log, err := range map[*logtest.Log]error{&onPgx: pgxErr, &onSQL: sqlErr} {
				if c.want == commitsApart {
					require.ErrorIs(t, err, idempotency.ErrSetup)
					require.ErrorContains(t, err, claimTable+" "+commitsApart)
					continue
				}
				require.NoError(t, err)
				if c.want == "" {
					require.Empty(t, log.With())
					continue
				}
				require.Len(t, log.With(), 1)
				require.Len(t, log.With(c.want, claimTable), 1, log.With())
				require.Equal(t, name == "OnlyInstalled", len(log.With("level=ERROR")) == 0)
			}
		})
	}
}

func TestCitusIsReportedByEachOutbox(t *testing.T) {
	t.Parallel()
	tables := map[string]string{"": "idempotency_outbox", citustest.OutboxName: "idempotency_" + citustest.OutboxName + "_outbox"}
	for unsafe, table := range tables {
		s := newStandIn(t, "drop trigger two_phase on "+table)

		for name := range tables {
			_, err := outbox.New(t.Context(), s.db, outbox.WithName(name))
			if name == unsafe {
				require.ErrorContains(t, err, table+" "+commitsApart)
			} else {
				require.NoError(t, err)
			}
		}
	}
}

func TestCitusRefusesDelaysWithoutTheTrigger(t *testing.T) {
	t.Parallel()
	const table = "idempotency_" + citustest.OutboxName + "_outbox_delayed"
	s := newStandIn(t, "drop trigger two_phase on "+table)
	var log logtest.Log
	start := func(opts ...outbox.Option) error {
		_, err := outbox.New(t.Context(), s.db, append(opts, outbox.WithLogger(log.Logger()))...)
		return err
	}

	err := start(outbox.WithName(citustest.OutboxName), outbox.WithDelays())

	require.ErrorIs(t, err, idempotency.ErrSetup)
	require.Regexp(t, table+" .*docs/guides/citus.md", err)
	require.NoError(t, start(outbox.WithName(citustest.OutboxName)), "without the option, the table doesn't matter")
	require.NoError(t, start(outbox.WithDelays()), "the default outbox has followed the guide")
	require.Empty(t, log.With())
}

func TestCitusAllowsDelaysUnlessItIsKnownToBeInUse(t *testing.T) {
	t.Parallel()
	for change, want := range map[string]string{
		"delete from pg_dist_partition":                  "before you distribute any of your own",
		"revoke select on pg_dist_partition from public": "can't check whether Citus",
	} {
		s := newStandIn(t, "drop trigger two_phase on idempotency_outbox_delayed;"+change)
		var log logtest.Log

		_, err := outbox.New(t.Context(), s.db, outbox.WithDelays(), outbox.WithLogger(log.Logger()))

		require.NoError(t, err)
		require.Len(t, log.With(want, "idempotency_outbox_delayed"), 1, log.With())
	}
}

func TestCitusIsNotReportedToOperators(t *testing.T) {
	t.Parallel()
	s := newStandIn(t, "drop trigger two_phase on idempotency_claim")
	var log logtest.Log

	_, err := postgres.New(t.Context(), s.pool, postgres.ForOperators(), postgres.WithLogger(log.Logger()))

	require.NoError(t, err)
	require.Empty(t, log.With())
}

// standIn has a schema whose name needs quotes, and pools of a role with the documented privileges.
type standIn struct {
	schema string
	pool   *pgxpool.Pool
	db     *sql.DB
}

// newStandIn follows the guide, and then executes change.
func newStandIn(t *testing.T, change string) standIn {
	t.Helper()
	role := pgtest.Schema(t)
	schema := strings.ToUpper(role)
	quoted := `"` + schema + `"`
	connect := func(role string) standIn {
		config := pgtest.Config(t, 2)
		config.ConnConfig.RuntimeParams["search_path"], config.ConnConfig.RuntimeParams["role"] = quoted, role
		pool := pgtest.Open(t, config)
		db := stdlib.OpenDBFromPool(pool)
		t.Cleanup(func() { require.NoError(t, db.Close()) })
		return standIn{schema, pool, db}
	}
	owner := connect("none")
	exec := func(statements ...string) {
		_, err := owner.db.Exec(strings.Join(statements, ";"))
		require.NoError(t, err)
	}
	exec("alter schema " + role + " rename to " + quoted)
	t.Cleanup(func() { exec("drop schema "+quoted+" cascade", "drop role if exists "+role) })
	_, err := postgres.Open(t.Context(), owner.pool)
	require.NoError(t, err)
	require.NoError(t, outbox.Migrate(t.Context(), owner.db, outbox.WithDelays()))
	require.NoError(t, outbox.Migrate(t.Context(), owner.db, outbox.WithDelays(), outbox.WithName(citustest.OutboxName)))
	exec(citusCatalogue, citustest.Role(t, role, quoted), citustest.Statements(t, quoted), change)
	return connect(role)
}
