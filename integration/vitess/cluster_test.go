package vitess_test

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
)

const keyspace = "shop"

// A cluster is a Vitess that belongs to one test.
type cluster struct {
	t   *killtest.Run
	dir string
	// The shards serve the keyspace, and the next ones will replace them.
	shards, next []string
}

// startCluster returns a cluster with the one shard "0".
func startCluster(t *killtest.Run, dir string) *cluster {
	c := &cluster{t: t, dir: dir, shards: []string{"0"}}
	c.run("down")
	t.Cleanup(func() { c.run("down") })
	c.up()
	return c
}

// up starts the servers that do not run.
func (c *cluster) up() {
	args := []string{"up", "sequences/0"}
	for _, shard := range slices.Concat(c.shards, c.next) {
		args = append(args, keyspace+"/"+shard)
	}
	c.run(args...)
}

// kill sends SIGKILL to a server, which must be running, and waits for its end.
func (c *cluster) kill(server string) {
	pid := killtest.Must(strconv.Atoi(c.read(server, "pid")))
	require.NoError(c.t, syscall.Kill(pid, syscall.SIGKILL), server)
	c.t.AwaitTrue("the end of "+server, func() bool { return errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) })
}

// copyTo lets new shards copy and follow the serving ones.
func (c *cluster) copyTo(shards ...string) {
	c.next = shards
	c.up()
	create := reshardArgs("create", "--source-shards="+strings.Join(c.shards, ","), "--target-shards="+strings.Join(c.next, ","))
	// A new primary opens its replication engine in the background.
	c.t.AwaitTrue("the new primaries", func() bool {
		output, err := c.try(create...)
		require.True(c.t, err == nil || strings.Contains(output, "vreplication engine is closed"), "%v: %s", err, output)
		return err == nil
	})
}

// switchShards moves the traffic to the new shards, and removes the old ones with their servers.
func (c *cluster) switchShards() {
	// Vitess refuses the switch while a stream still has the error of the last kill.
	const healthyStreams = `select count(*) from _vt.vreplication where state = 'Running' and pos <> ''
		and cast(message as char) not like '%error%'`
	for _, shard := range c.next {
		c.t.AwaitTrue("the copy on shard "+shard, func() bool {
			return c.count(shard, healthyStreams) == len(c.shards)
		})
	}
	c.run(reshardArgs("switchtraffic", "--timeout="+c.t.Patience.String(), "--max-replication-lag-allowed="+c.t.Patience.String())...)
	c.run(reshardArgs("complete")...)
	for _, shard := range c.shards {
		c.kill(ofShard("vttablet", shard))
		c.kill(ofShard("mysqld", shard))
	}
	c.shards, c.next = c.next, nil
}

func reshardArgs(args ...string) []string {
	return append([]string{"ctl", "Reshard", "--workflow=move", "--target-keyspace=" + keyspace}, args...)
}

func (c *cluster) address() string {
	return "root@tcp(127.0.0.1:" + c.read("vtgate", "port") + ")/" + keyspace
}

// open connects to the MySQL server of a shard, so that results do not depend on vtgate's routing.
func (c *cluster) open(shard string) *sql.DB {
	socket := killtest.Must(filepath.EvalSymlinks(filepath.Join(c.dir, "data", ofShard("mysqld", shard), "socket")))
	return killtest.Must(sql.Open("mysql", "root@unix("+socket+")/vt_"+keyspace))
}

func (c *cluster) count(shard, query string) int {
	db := c.open(shard)
	defer func() { require.NoError(c.t, db.Close()) }()
	return c.t.Count(db, query)
}

func (c *cluster) judge(events int, query string) {
	var shards []*sql.DB
	for _, shard := range c.shards {
		db := c.open(shard)
		defer func() { require.NoError(c.t, db.Close()) }()
		shards = append(shards, db)
	}
	c.t.Judge(events, query, shards...)
}

func (c *cluster) sum(query string) (n int) {
	for _, shard := range c.shards {
		n += c.count(shard, query)
	}
	return n
}

func (c *cluster) run(args ...string) {
	output, err := c.try(args...)
	require.NoError(c.t, err, "%v: %s", args, output)
}

func (c *cluster) try(args ...string) (string, error) {
	cmd := exec.CommandContext(context.WithoutCancel(c.t.Context()), "./cluster.sh", args...)
	// The transactions of a killed vtgate hold their claims until the timeout, so a short one saves minutes.
	cmd.Env = append(os.Environ(), "IDEMPOTENCY_VITESS_DIR="+c.dir, "VITESS_TRANSACTION_TIMEOUT=5s")
	output, err := cmd.CombinedOutput()
	return string(output), err
}

func (c *cluster) read(server, file string) string {
	return strings.TrimSpace(string(killtest.Must(os.ReadFile(filepath.Join(c.dir, "data", server, file)))))
}

// ofShard returns the name that cluster.sh has for a server of a shard.
func ofShard(program, shard string) string { return program + "." + keyspace + "." + shard }
