// Package vitess kills consumers and the servers of Vitess, and splits a shard, while events flow. It needs RabbitMQ, and starts
// its own cluster below IDEMPOTENCY_VITESS_DIR.
package vitess_test

import (
	"database/sql"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestMain(m *testing.M) {
	killtest.ServeIfChild[consumer](killtest.Fail)
	leaktest.Main(m)
}

// A third of the kills come before the split, a third while the new shards follow the old one, and a third afterwards.
func TestVitessKillsAndSplit(t *testing.T) {
	t.Parallel()
	run := killtest.Begin(t, 4)
	// The steps of Vitess show no progress.
	run.Patience, run.Poll = 5*time.Minute, 100*time.Millisecond
	dir := os.Getenv("IDEMPOTENCY_VITESS_DIR")
	require.NotEmpty(t, dir, "IDEMPOTENCY_VITESS_DIR is not set; run: make test-long PARTS=vitess")
	kills := max(3, run.Kills)
	c := startCluster(run, filepath.Join(dir, "split"))
	createTables(run, c)
	s := startService(run, c.address())
	stop := s.flow()
	s.awaitProgress()

	var beforeSwitch int64
	for n := range kills {
		switch n {
		case kills / 3:
			c.copyTo("-80", "80-")
		case kills * 2 / 3:
			retries := s.retries.Load()
			beforeSwitch = s.done.Load()
			c.switchShards()
			s.awaitProgress()
			require.Greater(t, s.retries.Load(), retries, "the split has disturbed no event")
		}
		shard := c.shards[n/4%len(c.shards)]
		victim := []string{"consumer", "vtgate", ofShard("vttablet", shard), ofShard("mysqld", shard)}[n%4]
		if victim == "consumer" {
			killConsumer(s, n/4%instances)
		} else {
			killServer(s, c, victim)
		}
		t.Logf("kill %d: %s; %d events and %d retries so far", n+1, victim, s.done.Load(), s.retries.Load())
	}
	events := stop()

	// The second delivery would repair a loss, so the first one has its own check.
	checkEffects(s, c, events)
	s.deliverAgain(events)
	checkEffects(s, c, events)

	require.Equal(t, customers, c.sum("select count(distinct customer) from effects"), "a customer is on both shards")
	for _, shard := range c.shards {
		held := c.count(shard, "select count(distinct event) from effects")
		require.Positive(t, held, "shard %s is empty", shard)
		require.Equal(t, 3*held, c.count(shard, "select count(*) from idempotency_claim"), "claims are not with their effects")
		require.Equal(t, 1, c.count(shard, "select @@sync_binlog = 1 and @@innodb_flush_log_at_trx_commit = 1"), "commits are not durable")
		t.Logf("shard %s has %d events", shard, held)
	}
	t.Logf("%d kills; %d events, %d before the switch to two shards; all delivered again", kills, events, beforeSwitch)

	// A merge fails if two shards have rows with the same primary key.
	c.copyTo("-")
	c.switchShards()
	s.deliverAgain(events)
	checkEffects(s, c, events)
}

func createTables(t *killtest.Run, c *cluster) {
	c.run("ctl", "ApplyVSchema", `--vschema={"tables": {"idempotency_outbox_seq": {"type": "sequence"}}}`, "sequences")
	c.run("ctl", "ApplyVSchema", "--vschema-file=testdata/vschema.json", keyspace)
	db := killtest.Must(sql.Open("mysql", c.address()))
	defer func() { require.NoError(t, db.Close()) }()
	t.AwaitTrue("the VSchema", func() bool {
		_, err := db.ExecContext(t.Context(), "show vschema vindexes on effects")
		return err == nil
	})
	t.Exec(db, createEffects)
	t.Exec(db, `create table sequences.idempotency_outbox_seq (id int primary key, next_id bigint, cache bigint)
		comment 'vitess_sequence'`)
	t.Exec(db, "insert into sequences.idempotency_outbox_seq (id, next_id, cache) values (0, 1, 1000)")
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL(), byCustomer))
	require.NoError(t, outbox.Migrate(t.Context(), db))
}

// killConsumer kills an instance until a kill has interrupted a delivery.
func killConsumer(s *service, n int) {
	s.AwaitTrue("a kill during a delivery", func() bool {
		victim := s.fleet.Processes[n]
		s.fleet.Replace(n)
		s.awaitProgress()
		return isBusy(victim)
	})
}

// killServer leaves a server down until attempts have failed.
func killServer(s *service, c *cluster, server string) {
	c.kill(server)
	retries := s.retries.Load()
	s.AwaitTrue("a retry without "+server, func() bool { return s.retries.Load() > retries })
	c.up()
	s.awaitProgress()
}

func checkEffects(s *service, c *cluster, events int) {
	s.Await("the last messages", func() (any, bool) {
		unsent := c.sum("select count(*) from idempotency_outbox")
		return []int{unsent, c.sum("select count(*) from effects")}, unsent == 0 && s.isIdle()
	})
	for _, kind := range []string{debit, credit, returned, forwarded} {
		effects := " from effects where kind = '" + kind + "'"
		s.AwaitCount("lost effects of kind "+kind, events, func() int { return c.sum("select count(distinct event)" + effects) })
		c.judge(events, "select event, 0"+effects)
	}
}
