// Package vitess kills consumers and the servers of Vitess, and splits a shard, while events flow.
//
// The consumers are processes: this test binary, run again.
package vitess_test

import (
	"cmp"
	"database/sql"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	addressVariable, queueVariable = "SPLIT_DATABASE", "SPLIT_QUEUE"

	patience = 5 * time.Minute

	// New shards apply one transaction at a time. On a busy machine, they only catch up with few events at once.
	fullFlow, slowFlow = 12, 3
)

func TestMain(m *testing.M) {
	if address := os.Getenv(addressVariable); address != "" {
		log.Fatal(consume(address, os.Getenv(queueVariable)))
	}
	goleak.VerifyTestMain(m)
}

// A third of the kills come before the split, a third while the new shards follow the old one, and a third afterwards.
func TestVitessKillsAndSplit(t *testing.T) {
	t.Parallel()
	dir := os.Getenv("IDEMPOTENCY_VITESS_DIR")
	if dir == "" {
		t.Skip(`"make vitess" runs this test`)
	}
	kills := max(3, must(strconv.Atoi(cmp.Or(os.Getenv("IDEMPOTENCY_TEST_KILLS"), "50"))))
	c := startCluster(t, filepath.Join(dir, "split"))
	createTables(t, c)
	s := startService(t, c.address())
	s.window.Store(fullFlow)
	stop := s.flow()
	s.awaitProgress()

	var beforeSwitch int64
	for n := range kills {
		switch n {
		case kills / 3:
			s.window.Store(slowFlow)
			c.copyTo("-80", "80-")
		case kills * 2 / 3:
			retries := s.retries.Load()
			beforeSwitch = s.done.Load()
			c.switchShards()
			s.awaitProgress()
			require.Greater(t, s.retries.Load(), retries, "the split has disturbed no event")
			s.window.Store(fullFlow)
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
	checkEffects(t, c, s, events)
	s.deliverAgain(events)
	checkEffects(t, c, s, events)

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
	checkEffects(t, c, s, events)
}

func createTables(t *testing.T, c *cluster) {
	t.Helper()
	c.run("ctl", "ApplyVSchema", `--vschema={"tables": {"idempotency_outbox_seq": {"type": "sequence"}}}`, "sequences")
	c.run("ctl", "ApplyVSchema", "--vschema-file=testdata/vschema.json", keyspace)
	db := must(sql.Open("mysql", c.address()))
	defer func() { require.NoError(t, db.Close()) }()
	await(t, "the VSchema", func() bool {
		_, err := db.ExecContext(t.Context(), "show vschema vindexes on effects")
		return err == nil
	})
	must(db.ExecContext(t.Context(), createEffects))
	must(db.ExecContext(t.Context(), `create table sequences.idempotency_outbox_seq (id int primary key, next_id bigint, cache bigint)
		comment 'vitess_sequence'`))
	must(db.ExecContext(t.Context(), "insert into sequences.idempotency_outbox_seq (id, next_id, cache) values (0, 1, 1000)"))
	require.NoError(t, sqlstore.Migrate(t.Context(), db, sqlstore.MySQL(), byCustomer))
	require.NoError(t, outbox.Migrate(t.Context(), db))
}

// killConsumer kills an instance until a kill has interrupted a delivery.
func killConsumer(s *service, n int) {
	await(s.t, "a kill during a delivery", func() bool {
		victim := s.instances[n]
		victim.kill()
		s.instances[n] = s.startInstance()
		s.awaitProgress()
		return victim.isBusy()
	})
}

// killServer leaves a server down until attempts have failed.
func killServer(s *service, c *cluster, server string) {
	c.kill(server)
	retries := s.retries.Load()
	await(s.t, "a retry without "+server, func() bool { return s.retries.Load() > retries })
	c.up()
	s.awaitProgress()
}

func checkEffects(t *testing.T, c *cluster, s *service, events int) {
	t.Helper()
	await(t, "the last messages", func() bool { return c.sum("select count(*) from idempotency_outbox") == 0 && s.isIdle() })
	for _, kind := range []string{debit, credit, returned, forwarded} {
		effects := " from effects where kind = '" + kind + "'"
		await(t, "lost effects of kind "+kind, func() bool { return c.sum("select count(distinct event)"+effects) >= events })
		require.Equal(t, events, c.sum("select count(*)"+effects), "effects of kind %s are doubled", kind)
	}
}

// await calls isDone in the goroutine of the test, which lets it fail the test.
func await(t *testing.T, what string, isDone func() bool) {
	t.Helper()
	for start := time.Now(); !isDone(); <-time.After(100 * time.Millisecond) {
		require.Less(t, time.Since(start), patience, "still waiting for %s", what)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
