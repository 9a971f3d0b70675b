package availability_test

import (
	"bytes"
	"os/exec"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// A backup saves the state of a server, and returns a function that takes the server back to it.
type backup func(t *testing.T, server availabilitytest.Server) (restore func())

// Messages return to the table after the forwarder has moved past them. PgBouncer keeps the
// forwarder's connection open throughout, so no error gives the change away.
func TestOutboxKeepsOrderAfterRestoreBehindPgBouncer(t *testing.T) {
	t.Parallel()
	for name, save := range map[string]backup{
		"failover":         saveOnStandby,
		"crash":            saveByFreezingWAL,
		"crash before 15":  asPostgreSQL14(saveByFreezingWAL),
		"dump":             saveWithPgDump,
		"truncated table":  saveRows("truncate idempotency_outbox"),
		"rewound sequence": saveRows("select setval('idempotency_outbox_offset_seq', 10)"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
				address, _ := startPgBouncer(t, withPassword(server.Config(t)))
				config, err := pgx.ParseConfig("postgres://postgres:secret@" + address + "?default_query_exec_mode=exec")
				require.NoError(t, err)

				// The jump in offsets leaves room to rewind the sequence without repeating any.
				writer := newOutboxInstance(t, config)
				writer.publish(t, "a1", "a2")
				server.Exec(t, "select setval('idempotency_outbox_offset_seq', 100)")
				restore := onRealClock(t, save(t, server))
				server.Exec(t, "set synchronous_commit = off; delete from idempotency_outbox")

				pgtest.Simulate(t, func(t *testing.T) {
					o := newOutboxInstance(t, config, key)
					o.start(t)

					restore()
					o.publish(t, "a3")

					require.Equal(t, []string{"a1", "a2", "a3"}, o.forwardedWithin(t, outboxPollInterval))
				})
			})
		})
	}
}

func TestOutboxFindsCopiedRows(t *testing.T) {
	t.Parallel()
	withAndWithoutKey(t, func(t *testing.T, server availabilitytest.Server, key outbox.Option) {
		pgtest.Simulate(t, func(t *testing.T) {
			o := newOutboxInstance(t, server.Config(t), key)
			o.publish(t, "a1", "a2")
			server.Exec(t, "create table saved as table idempotency_outbox; delete from idempotency_outbox")
			o.start(t)
			const copyRows = "insert into idempotency_outbox table saved"

			server.Exec(t, "truncate idempotency_outbox; "+copyRows)
			require.Equal(t, []string{"a1", "a2"}, o.forwardedWithin(t, outboxPollInterval))
			o.publish(t, "a3")
			require.Equal(t, []string{"a3"}, o.forwardedWithin(t, outboxPollInterval))

			// This time, nothing but a full scan can reveal the rows.
			server.Exec(t, copyRows)
			require.Equal(t, []string{"a1", "a2"}, o.forwardedWithin(t, outboxFullScanInterval))
		})
	})
}

// withPassword adds a password, which PgBouncer requires even though the server ignores it.
func withPassword(config *pgx.ConnConfig) *pgx.ConnConfig {
	config.Password = "secret"
	return config
}

// onRealClock returns a function that runs fn once, outside the caller's simulation. The simulated
// clock stands still in the meantime.
func onRealClock(t *testing.T, fn func()) func() {
	t.Helper()
	start := make(chan struct{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		select {
		case <-start:
			fn()
		case <-t.Context().Done():
		}
	}()

	return func() {
		close(start)
		<-done
	}
}

// saveOnStandby makes a standby that receives no later changes. It takes over the server's port.
func saveOnStandby(t *testing.T, server availabilitytest.Server) func() {
	t.Helper()
	standby := availabilitytest.PrepareServer(t, server.Host)
	require.NoError(t, standby.CopyOf(server.Server))

	return func() {
		require.NoError(t, server.Kill())
		standby.Port = server.Port
		standby.Up(t)
		require.NoError(t, standby.Promote())
	}
}

// saveByFreezingWAL stops the WAL writer, so that asynchronous commits stay in memory. Killing it
// makes the server recover without them, and without changing its start time.
func saveByFreezingWAL(t *testing.T, server availabilitytest.Server) func() {
	t.Helper()
	const findWriter = "select pid from pg_stat_activity where wait_event = 'WalWriterMain'"
	idleWriter := func() (pid int) {
		conn, err := pgx.Connect(t.Context(), server.URL())
		if err != nil {
			return 0
		}
		defer func() { _ = conn.Close(t.Context()) }()
		_ = conn.QueryRow(t.Context(), findWriter).Scan(&pid)
		return pid
	}

	var frozen int
	await.True(t, func() bool {
		frozen = idleWriter()
		return frozen != 0
	})
	require.NoError(t, syscall.Kill(frozen, syscall.SIGSTOP))

	return func() {
		require.NoError(t, syscall.Kill(frozen, syscall.SIGKILL))
		await.True(t, func() bool {
			pid := idleWriter()
			return pid != 0 && pid != frozen
		})
	}
}

// asPostgreSQL14 makes the server report version 14, so that the outbox has to detect a crash from
// the last checkpoint. It also freezes the statistics reset time, which newer versions use instead.
func asPostgreSQL14(save backup) backup {
	return func(t *testing.T, server availabilitytest.Server) func() {
		t.Helper()
		server.Exec(t, `alter function current_setting(text) rename to real_setting;
			create function pg_catalog.current_setting(name text) returns text stable language sql
			as $$ select case name when 'server_version_num' then '140000' else real_setting(name) end $$;

			alter function pg_stat_get_bgwriter_stat_reset_time rename to real_reset_time;
			create function pg_catalog.pg_stat_get_bgwriter_stat_reset_time() returns timestamptz language sql
			as $$ select timestamptz '2000-01-01' $$`)
		return save(t, server)
	}
}

func saveWithPgDump(t *testing.T, server availabilitytest.Server) func() {
	t.Helper()
	dump, err := exec.Command("pg_dump", "--format=custom", server.URL()).Output()
	require.NoError(t, err)

	return func() {
		restore := exec.Command("pg_restore", "--clean", "--dbname", server.URL())
		restore.Stdin = bytes.NewReader(dump)
		output, err := restore.CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
}

// saveRows returns a backup that runs a statement and then copies the saved rows into the table.
func saveRows(beforeCopy string) backup {
	return func(t *testing.T, server availabilitytest.Server) func() {
		t.Helper()
		server.Exec(t, "create table saved as table idempotency_outbox")
		return func() { server.Exec(t, beforeCopy+"; insert into idempotency_outbox table saved") }
	}
}
