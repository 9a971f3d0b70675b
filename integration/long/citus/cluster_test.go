// Package citus runs a service with all features on a Citus cluster, and crashes its nodes. It needs Kafka, and a cluster with
// workers that nobody else uses:
//
//	export IDEMPOTENCY_CITUS_URL=postgres://postgres@localhost:9700/postgres
//	export IDEMPOTENCY_CITUS_CRASH='pg_ctl restart -m immediate -D ~/citus/$2 -l ~/citus/$2.log'
//	make test-long PARTS=citus
//
// The URL is that of a superuser on the coordinator, which must be in pg_dist_node. The shell command gets the host and the port of a
// node as $1 and $2. It must stop that node without a shutdown, and return when the node accepts connections again.
//
// Each test creates and drops a schema and a role. The workers must let that role connect from the coordinator without a password.
package citus_test

import (
	"database/sql"
	"net/url"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/citustest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const urlVariable, crashVariable = "IDEMPOTENCY_CITUS_URL", "IDEMPOTENCY_CITUS_CRASH"

func TestMain(m *testing.M) {
	killtest.ServeIfChild[service](killtest.Restart)
	m.Run()
}

// cluster has the tables of one test.
type cluster struct {
	*killtest.Run
	admin   *sql.DB
	service service
}

// newCluster creates the tables. Unless it follows the guide, their triggers pass the library's check but do nothing.
func newCluster(t *testing.T, store string, followsGuide bool) cluster {
	t.Helper()
	c := cluster{Run: killtest.Begin(t, 4)}
	if os.Getenv(urlVariable) == "" || os.Getenv(crashVariable) == "" {
		t.Fatalf("no Citus cluster is named; set %s to its coordinator and %s to a command that crashes a node, "+
			"as integration/long/citus/cluster_test.go shows", urlVariable, crashVariable)
	}
	c.Poll = 200 * time.Millisecond
	name := killtest.NewName()
	address := withSetting(os.Getenv(urlVariable), "search_path", name)
	c.service = service{Store: store, Address: withSetting(address, "role", name), Topic: name}
	c.admin = c.Open("pgx", address)
	// An idle connection would fail after the next crash.
	c.admin.SetMaxIdleConns(0)
	require.Positive(t, c.Count(c.admin, "select count(*) from citus_get_active_worker_nodes()"), "the cluster has no workers; call citus_add_node")

	c.Exec(c.admin, "create schema "+name)
	t.Cleanup(func() { c.Exec(c.admin, "drop schema "+name+" cascade; drop role if exists "+name) })
	_, err := sqlstore.Open(t.Context(), c.admin, sqlstore.PostgreSQL())
	require.ErrorContains(t, err, "add the two-phase commit trigger", "Open came before the first distributed table")
	for _, box := range outboxes {
		require.NoError(t, outbox.Migrate(t.Context(), c.admin, outbox.WithName(box), outbox.WithDelays()))
	}
	c.Exec(c.admin, citustest.Role(t, name, name))
	c.Exec(c.admin, `create table effect (id bigserial, kind text, event_key int, number int, batch_size int);
		select create_distributed_table('effect', 'event_key', shard_count => 4)`)
	c.Exec(c.admin, "grant insert on effect to "+name+"; grant usage on sequence effect_id_seq to "+name)

	c.Exec(c.admin, citustest.Statements(t, name))
	if !followsGuide {
		c.Exec(c.admin, `create or replace function idempotency_two_phase() returns trigger language plpgsql
			as 'begin if false then delete from idempotency_two_phase; end if; return null; end'`)
	}
	var start logtest.Log
	c.service.open(t.Context(), start.Logger()).close()
	require.Empty(t, start.With("Citus"))
	return c
}

func withSetting(address, name, value string) string {
	u := killtest.Must(url.Parse(address))
	if u.RawQuery != "" {
		u.RawQuery += "&"
	}
	u.RawQuery += name + "=" + value
	return u.String()
}

// crash crashes the coordinator or some worker. An unlogged table shows that it did, because only a crash empties that.
func (c cluster) crash(isCoordinator bool) {
	var host, port string
	require.NoError(c, c.admin.QueryRowContext(c.Context(), `select nodename, nodeport from pg_dist_node
		where (groupid = 0) = $1 and noderole = 'primary' order by hashint4(nodeid # $2) limit 1`, isCoordinator, c.Random.Int32()).Scan(&host, &port))
	onNode := func(statement string) (result string) {
		require.NoError(c, c.admin.QueryRowContext(c.Context(), "select result from master_run_on_worker(array[$1], array[$2::int], array[$3], false)",
			host, port, statement).Scan(&result))
		return result
	}
	witness := c.service.Topic + "." + killtest.NewName()
	require.Equal(c, "SELECT 1", onNode("create unlogged table "+witness+" as select 1"))

	output, err := exec.CommandContext(c.Context(), "sh", "-c", os.Getenv(crashVariable), "sh", host, port).CombinedOutput()

	require.NoError(c, err, "%s: %s", crashVariable, output)
	require.Equal(c, "0", onNode("select count(*) from "+witness), "%s must crash and restart %s:%s", crashVariable, host, port)
}
