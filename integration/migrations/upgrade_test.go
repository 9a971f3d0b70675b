package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// version6 returns the file that the last release without ordering keys generates.
func (d database) version6(t *testing.T) []byte {
	t.Helper()
	names := map[sqlstore.Dialect]string{sqlstore.PostgreSQL(): "postgres", sqlstore.MySQL(): "mysql", sqlstore.SQLite(): "sqlite"}
	script, err := os.ReadFile("testdata/version6/" + names[d.dialect] + ".sql")
	require.NoError(t, err)
	return script
}

// prepareUpgrade applies a folder with the file of version 6, and then adds the missing steps to it.
func (c tool) prepareUpgrade(t *testing.T, d database) (dir string) {
	t.Helper()
	dir = c.newFolder(t)
	require.NoError(t, os.WriteFile(filepath.Join(dir, fmt.Sprintf(c.renamed, 2)), d.version6(t), 0o600))
	c.run(t, d, dir, "up")

	d.writeMigrations(t, dir)
	return dir
}

func (c tool) testUpgrade(t *testing.T, d database, want []string) {
	t.Helper()
	dir := c.prepareUpgrade(t, d)
	d.exec(t, insertClaim)
	written := names(t, dir)

	d.writeMigrations(t, dir)
	c.run(t, d, dir, "up")

	require.Equal(t, written, names(t, dir))
	require.Equal(t, want, d.tables(t))
	require.Equal(t, []string{"O-104"}, d.column(t, "select event_id from idempotency_claim where ordering_key is null"))
}

func (c tool) testUpgradeAfterOpen(t *testing.T, d database, want []string) {
	t.Helper()
	dir := c.prepareUpgrade(t, d)

	c.runBesideAHandler(t, d.open(t), dir)

	require.Equal(t, want, d.tables(t))
}

// testUpgradeBesideTraffic makes the tool wait for a backup, and then an index build for a slow writer. Neither may lock out others.
func (c tool) testUpgradeBesideTraffic(t *testing.T) {
	t.Helper()
	d := newPostgreSQL(t)
	dir := c.prepareUpgrade(t, d)
	backup := d.begin(t, "lock table idempotency_call in access share mode")
	const write = "do $$ begin lock table idempotency_claim, idempotency_call in row exclusive mode nowait; end $$"

	done := c.start(t, d, dir)

	await.True(t, func() bool { return len(done) > 0 || d.hasOrderingKey(t, "idempotency_change") })
	await.True(t, func() bool { return len(done) > 0 || d.isToolWaitingFor(t, "PgSleep") })
	d.exec(t, write)

	handler := d.begin(t, insertClaim)
	require.NoError(t, backup.Commit())
	await.True(t, func() bool { return len(done) > 0 || d.isToolWaitingFor(t, "virtualxid") })
	d.exec(t, write)

	require.Empty(t, done)
	require.NoError(t, handler.Commit())
	require.NoError(t, await.Receive(t, done))
	d.tables(t)
}

func (c tool) testInterruptedBuild(t *testing.T) {
	t.Helper()
	d := newPostgreSQL(t)
	dir := c.prepareUpgrade(t, d)
	c.run(t, d, dir, "up-by-one")
	handler := d.begin(t, insertClaim)
	done := c.start(t, d, dir)
	await.True(t, func() bool { return d.isToolWaitingFor(t, "virtualxid") })
	d.exec(t, "select pg_cancel_backend(pid) from pg_stat_activity where application_name = current_schema() and wait_event = 'virtualxid'")
	require.Error(t, await.Receive(t, done))
	require.NoError(t, handler.Commit())

	err := await.Receive(t, c.start(t, d, dir))

	require.ErrorContains(t, err, "idempotency_claim_history was interrupted; run idempotency migrate")
	require.NoError(t, sqlstore.Migrate(t.Context(), d.DB, d.dialect))
	c.run(t, d, dir, "up")
}

// testFirstFileOnLargeTables switches a service from Open to the tool as it upgrades the library.
func (c tool) testFirstFileOnLargeTables(t *testing.T) {
	t.Helper()
	d, dir := newPostgreSQL(t), c.newFolder(t)
	d.exec(t, string(d.version6(t)))
	// Each row takes a page.
	d.exec(t, `alter table idempotency_claim set (fillfactor = 10);
		insert into idempotency_claim (subscriber_id, event_id, topic) select 'shipping', i, repeat('x', 800) from generate_series(1, 13000) i`)
	d.writeMigrations(t, dir)

	err := await.Receive(t, c.start(t, d, dir))

	require.ErrorContains(t, err, "would block events; run idempotency migrate")
	require.NoError(t, sqlstore.Migrate(t.Context(), d.DB, d.dialect))
	c.run(t, d, dir, "up")
}

// testBackupOnMySQL has the file give up in the middle of a step, although its session would wait for a day.
func (c tool) testBackupOnMySQL(t *testing.T) {
	t.Helper()
	d := newMySQL(t)
	d.source += "&lock_wait_timeout=86400"
	dir := c.prepareUpgrade(t, d)
	backup := d.begin(t, "select count(*) from idempotency_call")

	err := await.Receive(t, c.start(t, d, dir))

	require.ErrorContains(t, err, "Lock wait timeout")
	require.NoError(t, backup.Commit())
	c.run(t, d, dir, "up")
	d.tables(t)
}

// start applies a folder in the background. The error has the tool's output.
func (c tool) start(t *testing.T, d database, dir string) <-chan error {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), c.program, append(c.target(d, dir), "up")...)
	cmd.Env = append(cmd.Environ(), "PGAPPNAME="+d.schema)

	done := make(chan error, 1)
	go func() {
		out, err := cmd.CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%w: %s", err, out)
		}
		done <- err
	}()
	return done
}

func (d database) isToolWaitingFor(t *testing.T, event string) bool {
	t.Helper()
	return len(d.column(t, "select pid from pg_stat_activity where application_name = current_schema() and wait_event = '"+event+"'")) > 0
}

func (d database) hasOrderingKey(t *testing.T, table string) bool {
	t.Helper()
	const query = "select column_name from information_schema.columns where table_schema = '%s' and table_name = '%s' and column_name = 'ordering_key'"
	return len(d.column(t, fmt.Sprintf(query, d.schema, table))) > 0
}

// begin keeps the locks of a statement until the transaction or the test ends.
func (d database) begin(t *testing.T, statement string) *sql.Tx {
	t.Helper()
	tx, err := d.BeginTx(context.WithoutCancel(t.Context()), nil)
	require.NoError(t, err)
	t.Cleanup(func() { _ = tx.Rollback() })
	_, err = tx.ExecContext(t.Context(), statement)
	require.NoError(t, err)
	return tx
}
