// Package host breaks the network and the disk of a PostgreSQL server that it starts. It needs root on Linux.
package host_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/leaktest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// host is another host in a network of its own: a network namespace and a cable.
type host struct{ name, cable, address string }

func newHost(t *testing.T) host {
	t.Helper()
	requireRoot(t)
	id := os.Getpid() % 100_000
	network := fmt.Sprintf("198.18.%d", id%250) // an earlier run that was killed has left its own
	h := host{name: fmt.Sprintf("vanish-%d", id), cable: fmt.Sprintf("van%d", id), address: network + ".1"}
	ip(t, "netns add %s", h.name)
	t.Cleanup(func() { ip(t, "netns del %s", h.name) }) // with the cable
	ip(t, "link add %s type veth peer name eth0 netns %s", h.cable, h.name)
	ip(t, "addr add %s/24 dev %s", h.address, h.cable)
	ip(t, "link set %s up", h.cable)
	ip(t, "-n %s addr add %s.2/24 dev eth0", h.name, network)
	ip(t, "-n %s link set eth0 up", h.name)
	return h
}

func requireRoot(t *testing.T) {
	t.Helper()
	servers.SkipIfShort(t)
	require.Zero(t, os.Geteuid(), "only root may make networks and disks; run: sudo make test-long PARTS=host")
}

// vanish cuts the cable. Neither side gets a packet that says so.
func (h host) vanish(t *testing.T) {
	t.Helper()
	ip(t, "-n %s link set eth0 down", h.name)
}

func ip(t *testing.T, format string, args ...any) {
	t.Helper()
	output, err := exec.Command("ip", strings.Fields(fmt.Sprintf(format, args...))...).CombinedOutput()
	require.NoError(t, err, "%s", output)
}

// dial connects from the host.
func (h host) dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // and never unlock it, so that the thread ends with its namespace
		var space *os.File
		if space, err = os.Open("/run/netns/" + h.name); err != nil {
			return
		}
		defer func() { _ = space.Close() }()
		if err = unix.Setns(int(space.Fd()), unix.CLONE_NEWNET); err == nil {
			conn, err = (&net.Dialer{}).DialContext(ctx, network, address)
		}
	}()
	<-done
	return conn, err
}

// TestVanishedHost cuts the cable between consumers and their database. On both sides, somebody waits for a host that has
// vanished.
func TestVanishedHost(t *testing.T) {
	t.Parallel()
	const limit = 30 * time.Second // which the library promises, and the timers of the kernel keep
	host := newHost(t)
	server := availabilitytest.NewServer(t, host.address)
	ctx, cancel := context.WithTimeout(t.Context(), limit+await.Patience)
	defer cancel()

	type result struct {
		what string
		err  error
	}
	results, waiting := make(chan result), 0
	start := func(what string, do func() error) {
		waiting++
		go func() { results <- result{what, do()} }()
	}
	fails := func(do func() error) func() error {
		return func() error {
			if do() == nil {
				return errors.New("it succeeded")
			}
			return nil
		}
	}

	began := make(map[string]idempotency.Tx) // by store and event ID
	for name, newStore := range availabilitytest.Stores {
		config := server.Config(t)
		near := newStore(t, config.Copy())
		config.DialFunc = host.dial
		far := newStore(t, config)
		for eventID, store := range map[string]idempotency.Store{"thinks": far, "works": far, "commits": far, "is slow": near} {
			tx, record, err := store.Claim(ctx, availabilitytest.ClaimOf(name, eventID))
			require.NoError(t, err)
			require.Nil(t, record)
			began[name+" "+eventID] = tx
		}
		start(name+": a statement gives up", fails(func() error { return availabilitytest.Execute(ctx, began[name+" works"].Raw(), "select pg_sleep(600)") }))
		start(name+": a claim gives up", fails(func() error {
			_, _, err := far.Claim(ctx, availabilitytest.ClaimOf(name, "is slow"))
			return err
		}))
		for _, eventID := range []string{"thinks", "works"} {
			start(name+": another consumer gets the event whose handler "+eventID, func() error {
				tx, _, err := near.Claim(ctx, availabilitytest.ClaimOf(name, eventID))
				if err != nil {
					return err
				}
				return tx.Commit(ctx, nil)
			})
		}
	}
	conn := availabilitytest.Connect(t, server.Config(t))
	await.Value(t, waiting, func() (n int) {
		require.NoError(t, conn.QueryRow(ctx, "select count(*) from pg_stat_activity where wait_event_type = 'Lock' or wait_event = 'PgSleep'").Scan(&n))
		return n
	})

	host.vanish(t)

	cut := time.Now()
	for name := range availabilitytest.Stores {
		start(name+": a new statement gives up", fails(func() error { return availabilitytest.Execute(ctx, began[name+" thinks"].Raw(), "select 1") }))
		start(name+": a commit gives up", fails(func() error { return began[name+" commits"].Commit(ctx, nil) }))
	}
	for range waiting {
		r := <-results
		t.Logf("after %v, %s", time.Since(cut).Round(time.Second), r.what)
		require.NoError(t, r.err, r.what)
		require.Less(t, time.Since(cut), limit, r.what)
	}
	<-time.After(time.Until(cut.Add(limit)))
	for name := range availabilitytest.Stores {
		require.NoError(t, began[name+" is slow"].Commit(ctx, nil), "its host is there")
		_ = began[name+" thinks"].Rollback(ctx)
		_ = began[name+" works"].Rollback(ctx)
	}
}
