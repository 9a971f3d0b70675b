package chaos_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// database is a PostgreSQL server with a synchronous standby.
type database struct {
	*killtest.Run
	primary, standby *pgserver.Server
	dir              string
	hasDisk          bool // It has a disk of its own, which may be full.
}

func startDatabase(run *killtest.Run) *database {
	db := &database{Run: run, dir: run.TempDir()}
	require.NoError(run, os.Chmod(filepath.Dir(db.dir), 0o755))
	if db.hasDisk = exec.Command("mount", "-t", "tmpfs", "-o", "size=600m,mode=755", "chaos", db.dir).Run() == nil; db.hasDisk {
		run.Cleanup(func() { require.NoError(run, exec.Command("umount", "--lazy", db.dir).Run()) })
	} else {
		run.Log("only root may mount a small disk, so no disk will be full")
	}
	// Outgoing connections do not use this address, so they cannot take the port of a server that is down.
	const host = "127.0.0.2"
	db.primary = killtest.Must(pgserver.New(filepath.Join(db.dir, "1"), host))
	db.standby = killtest.Must(pgserver.New(filepath.Join(db.dir, "2"), host))
	run.Cleanup(db.killBoth)
	// Processes are killed, but not the machine. With the name '*', pg_basebackup would count as a standby.
	require.NoError(run, db.primary.Init("synchronous_standby_names = 'walreceiver'\nmax_connections = 300\nfsync = off\n"))
	db.do(db.primary.Start)
	db.copyPrimary()
	return db
}

// disturb lets each fault happen, and repeats the short ones until isOver. It returns the number of faults.
func (db *database) disturb(isOver func() bool) (n int) {
	if db.hasDisk {
		db.fillDisk()
	}
	db.delayCommits()
	faults := []func(){db.endSessions, db.restartStandby, db.crash, db.failOver, db.refuseWrites}
	for ; !db.Failed() && (n < len(faults) || !isOver()); n++ {
		db.Random.Sleep(db.Context(), 2*time.Second)
		faults[n%len(faults)]()
	}
	return n
}

func (db *database) endSessions() {
	db.exec("select pg_terminate_backend(pid) from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()")
}

func (db *database) crash() { db.do(db.primary.Kill, db.primary.Start) }

func (db *database) restartStandby() {
	db.cutStandby()
	db.do(db.standby.Start)
}

// cutStandby takes the standby away and cancels commits that wait for it. Their claims are then visible, but a failover loses
// them.
func (db *database) cutStandby() {
	db.do(db.standby.Kill)
	for range 3 {
		db.Random.Sleep(db.Context(), 600*time.Millisecond)
		db.exec("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep' and now() - state_change > interval '200 ms'")
	}
}

// delayCommits takes the standby away for longer than most timeouts. Commits wait for it, and nobody cancels them.
func (db *database) delayCommits() {
	db.do(db.standby.Kill)
	<-time.After(12 * time.Second)
	db.do(db.standby.Start)
}

// refuseWrites makes the database read-only for some seconds. Sessions that begin in this time stay read-only.
func (db *database) refuseWrites() {
	db.exec("alter role postgres set default_transaction_read_only = on")
	db.endSessions()
	db.Random.Sleep(db.Context(), 3*time.Second)
	db.exec("begin read write; alter role postgres reset default_transaction_read_only; commit")
}

// failOver makes the standby the primary and the primary a new standby.
func (db *database) failOver() {
	db.cutStandby()
	db.do(db.primary.Kill)
	db.primary, db.standby = db.standby, db.primary
	db.do(db.primary.Start, db.primary.Promote)
	db.copyPrimary()
}

// copyPrimary makes a new standby.
func (db *database) copyPrimary() {
	require.NoError(db, db.standby.CopyOf(db.primary))
	db.do(db.standby.Start)
}

// fillDisk leaves no space for some seconds. PostgreSQL stops when it cannot write its log.
func (db *database) fillDisk() {
	filler := filepath.Join(db.dir, "filler")
	require.Error(db, exec.Command("dd", "if=/dev/zero", "of="+filler, "bs=1M").Run(), "the disk is not full")
	<-time.After(5 * time.Second)
	require.NoError(db, os.Remove(filler))
	db.killBoth()
	db.do(db.primary.Start, db.standby.Start)
}

// killBoth ignores a server that has already stopped.
func (db *database) killBoth() { _, _ = db.primary.Kill(), db.standby.Kill() }

// exec executes a statement on the primary.
func (db *database) exec(statement string) {
	ctx, cancel := context.WithTimeout(db.Context(), await.Patience)
	defer cancel()
	conn, err := pgx.Connect(ctx, db.primary.URL())
	require.NoError(db, err)
	defer func() { _ = conn.Close(ctx) }()
	_, err = conn.Exec(ctx, statement)
	require.NoError(db, err, statement)
}

func (db *database) do(steps ...func() error) {
	db.Helper()
	require.NoError(db, inOrder(steps...))
}

// inOrder runs steps until one fails.
func inOrder(steps ...func() error) error {
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}
