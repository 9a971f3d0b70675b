package migrations

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/tablestest"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

func TestMigrateOnMySQL(t *testing.T) {
	t.Parallel()

	t.Run("SlowHandlersAlwaysOverlap", func(t *testing.T) {
		t.Parallel()
		d := version6OnMySQL(t)
		var handlers sync.WaitGroup
		defer handlers.Wait()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		// A handler begins every quarter of a second and takes one and a half, however long it has had to wait.
		pool := commandtest.OpenDB(t, "mysql", d.source+"&multiStatements=true")
		const handle = `begin; insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values ('shipping', uuid(), '', utc_timestamp(6));
			do sleep(1.5); commit`
		handlers.Go(func() {
			for wait.Sleep(ctx, 250*time.Millisecond) {
				handlers.Go(func() {
					if _, err := pool.ExecContext(context.WithoutCancel(ctx), handle); err != nil {
						t.Error(err)
					}
				})
			}
		})
		await.True(t, func() bool { return pool.Stats().InUse > 1 })
		done := d.startMigrate(t)

		await.True(t, func() bool { return len(done) > 0 || d.hasOrderingKey(t, "idempotency_claim") })

		stop()
		require.NoError(t, await.Receive(t, done))
	})

	t.Run("BackupGetsShortWaitsFromOneInstance", func(t *testing.T) {
		t.Parallel()
		d := version6OnMySQL(t)
		backup := d.begin(t, "select count(*) from idempotency_claim")
		const recordLimit = "create table if not exists {schema}seen as select @@lock_wait_timeout as seconds"
		first, second := d.startMigrate(t, recordLimit), d.startMigrate(t, recordLimit)

		await.True(t, func() bool { return d.hasSessionIn(t, "User lock") })
		for range 2 {
			await.True(t, func() bool { return !d.hasSessionIn(t, "Waiting for table metadata lock") })
			await.True(t, func() bool { return d.hasSessionIn(t, "Waiting for table metadata lock") })
		}
		require.NoError(t, backup.Commit())

		require.NoError(t, await.Receive(t, first))
		require.NoError(t, await.Receive(t, second))
		require.Equal(t, []string{"1"}, d.column(t, "select seconds from seen"))
	})

	// The procedure stands for an index build that takes a while, and then waits in vain for handlers that began meanwhile.
	t.Run("LostBuildGetsALongerWait", func(t *testing.T) {
		t.Parallel()
		d := version6OnMySQL(t)
		d.exec(t, `create procedure build() if @@lock_wait_timeout < 2 then
			do sleep(2.1); signal sqlstate 'HY000' set mysql_errno = 1205; end if`)

		require.NoError(t, await.Receive(t, d.startMigrate(t, "call {schema}build()")))
	})

	// A pause is such a trigger.
	t.Run("TriggerStays", func(t *testing.T) {
		t.Parallel()
		d := version6OnMySQL(t)
		d.exec(t, "create trigger pause before insert on idempotency_claim for each row signal sqlstate '45000' set message_text = 'paused'")

		require.NoError(t, await.Receive(t, d.startMigrate(t)))

		_, err := d.ExecContext(t.Context(), insertClaim)
		require.ErrorContains(t, err, "paused")
	})

	t.Run("TableIsNeverCopied", func(t *testing.T) {
		t.Parallel()
		d := version6OnMySQL(t)
		d.exec(t, "alter table idempotency_claim row_format = compressed")

		require.ErrorContains(t, await.Receive(t, d.startMigrate(t)), "ALGORITHM=INSTANT is not supported")

		d.exec(t, "alter table idempotency_claim add column ordering_key varbinary(255)")
		require.NoError(t, await.Receive(t, d.startMigrate(t)))
	})
}

func version6OnMySQL(t *testing.T) database {
	t.Helper()
	d := newMySQL(t)
	_, err := commandtest.OpenDB(t, "mysql", d.source+"&multiStatements=true").ExecContext(t.Context(), string(d.version6(t)))
	require.NoError(t, err)
	return d
}

// startMigrate upgrades the store's tables in the background, and then takes further steps.
func (d database) startMigrate(t *testing.T, further ...string) <-chan error {
	t.Helper()
	set := tablestest.WithSteps(migrations.Store, further...)
	done := make(chan error, 1)
	go func() {
		done <- set.Migrate(t.Context(), tables.MySQL{}, d.DB, tables.Config{Logger: watermill.NopLogger{}})
	}()
	return done
}

func (d database) hasSessionIn(t *testing.T, state string) bool {
	t.Helper()
	return len(d.column(t, "select id from information_schema.processlist where db = database() and state = '"+state+"'")) > 0
}
