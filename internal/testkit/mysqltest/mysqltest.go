// Package mysqltest runs MySQL and MariaDB servers for tests that kill them. The test imports the driver.
package mysqltest

import (
	"bytes"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Node is a server that may be killed, alone or in a cluster.
type Node struct {
	program, dir string
	args         []string
	server       *exec.Cmd
	ended        chan struct{}
}

func newNode(t *testing.T, program string, args ...string) *Node {
	t.Helper()
	servers.SkipIfShort(t)
	n := &Node{program: program, dir: filepath.Join(t.TempDir(), "data")}
	// Only the packages for a cluster add the user mysql. That user must be able to enter the folder.
	account := "mysql"
	if _, err := user.Lookup(account); err != nil {
		account = strconv.Itoa(os.Getuid())
	}
	require.NoError(t, os.Chmod(filepath.Dir(filepath.Dir(n.dir)), 0o755))
	// A server that starts deletes all temporary tables in its tmpdir, also those of other servers.
	tmp := t.TempDir()
	require.NoError(t, os.Chmod(tmp, 0o777))
	n.args = append([]string{"--no-defaults", "--user=" + account, "--datadir=" + n.dir, "--tmpdir=" + tmp, "--socket=socket", "--skip-networking"}, args...)
	install := exec.CommandContext(t.Context(), "mariadb-install-db", append(n.args[:4:4], "--auth-root-authentication-method=normal")...)
	if program != "mariadbd" {
		install = exec.CommandContext(t.Context(), program, append(n.args, "--initialize-insecure")...)
	}
	out, err := install.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return n
}

// open starts a new server and makes the database.
func (n *Node) open(t *testing.T, args ...string) *Node {
	t.Helper()
	t.Cleanup(n.kill)
	require.NoError(t, n.start(args...))
	db, err := sql.Open("mysql", n.root())
	require.NoError(t, err)
	_, err = db.ExecContext(t.Context(), "create database if not exists shop")
	require.NoError(t, errors.Join(err, db.Close()))
	return n
}

func (n *Node) root() string { return "root@unix(" + filepath.Join(n.dir, "socket") + ")/" }

// Address has the setting that makes a node of a cluster wait for what others have committed, so that handlers read no old rows.
func (n *Node) Address() string {
	if n.isInCluster() {
		return n.root() + "shop?wsrep_sync_wait=1"
	}
	return n.root() + "shop"
}

func (n *Node) isInCluster() bool { return strings.Contains(strings.Join(n.args, " "), "--wsrep-on") }

// start returns when the server answers and is in sync.
func (n *Node) start(args ...string) error {
	n.server = exec.Command(n.program, append(n.args, args...)...) //nolint:noctx // The method kill ends it.
	var log bytes.Buffer
	n.server.Stderr = &log
	if err := n.server.Start(); err != nil {
		return err
	}
	n.ended = make(chan struct{})
	go func() {
		_ = n.server.Wait()
		close(n.ended)
	}()
	db, err := sql.Open("mysql", n.root())
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	for deadline := time.After(await.Patience); ; {
		var name, state string
		err := db.QueryRow("show status like 'wsrep_local_state_comment'").Scan(&name, &state)
		if err == nil && state == "Synced" || !n.isInCluster() && (err == nil || errors.Is(err, sql.ErrNoRows)) {
			return nil
		}
		select {
		case <-time.After(100 * time.Millisecond):
			continue
		case <-n.ended:
		case <-deadline:
			n.kill()
		}
		return fmt.Errorf("%s does not start: %w: %s", n.program, err, log.Bytes())
	}
}

// Crash sends SIGKILL, and returns when the server has recovered.
func (n *Node) Crash() error {
	n.kill()
	return n.start()
}

func (n *Node) kill() {
	_ = n.server.Process.Kill()
	<-n.ended
}

// StartMariaDB returns one node.
func StartMariaDB(t *testing.T) *Node {
	t.Helper()
	return newNode(t, "mariadbd").open(t)
}

// StartMySQL returns one node, which runs the program that IDEMPOTENCY_MYSQLD names.
func StartMySQL(t *testing.T) *Node {
	t.Helper()
	servers.SkipIfShort(t)
	program := os.Getenv("IDEMPOTENCY_MYSQLD")
	require.NotEmpty(t, program, "IDEMPOTENCY_MYSQLD is not set; run: integration/services/start.sh mysql && . .services/env")
	return newNode(t, program, "--loose-mysqlx=OFF", "--secure-file-priv=").open(t)
}

// StartCluster returns three nodes that are in sync.
func StartCluster(t *testing.T) []*Node {
	t.Helper()
	servers.SkipIfShort(t)
	nodes := make([]*Node, 3)
	ports := freePorts(t, 3*len(nodes))
	var peers []string
	for i := range nodes {
		peers = append(peers, "127.0.0.1:"+ports[3*i])
	}
	for i := range nodes {
		nodes[i] = newNode(t, "mariadbd",
			"--binlog-format=ROW", "--innodb-autoinc-lock-mode=2",
			"--wsrep-on=ON", "--wsrep-provider=/usr/lib/galera/libgalera_smm.so", "--wsrep-sst-method=rsync",
			"--wsrep-cluster-address=gcomm://"+strings.Join(peers, ","), "--wsrep-node-address="+peers[i],
			"--wsrep-sst-receive-address=127.0.0.1:"+ports[3*i+1],
			"--wsrep-provider-options=gmcast.listen_addr=tcp://"+peers[i]+";ist.recv_addr=127.0.0.1:"+ports[3*i+2]+
				";evs.suspect_timeout=PT2S;evs.inactive_timeout=PT4S;evs.keepalive_period=PT0.5S")
		if i == 0 {
			nodes[i].open(t, "--wsrep-new-cluster")
		} else {
			nodes[i].open(t)
		}
	}
	return nodes
}

func freePorts(t *testing.T, n int) []string {
	t.Helper()
	ports := make([]string, n)
	for i := range ports {
		listener, err := net.Listen("tcp", "127.0.0.1:0") //nolint:noctx // it returns at once
		require.NoError(t, err)
		defer func() { _ = listener.Close() }()
		_, ports[i], err = net.SplitHostPort(listener.Addr().String())
		require.NoError(t, err)
	}
	return ports
}
