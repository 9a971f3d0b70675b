package incidents

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// stall lets a busy service stand still.
func stall(cause func(*shop)) func(*shop) {
	return func(s *shop) {
		s.beBusy()
		s.spreadClaims()
		cause(s)
		s.send(traffic("waiting", 5)...)
	}
}

// unstall first checks that the alert has fired for all but the first minutes of three hours.
func unstall(fix func(*shop)) func(*shop) {
	return func(s *shop) {
		s.requireQuiet(3*60-14, labels, history)
		require.Contains(s.t, s.run("status"), labels+" was busy and went quiet 3 hours ago")

		fix(s)

		s.requireEffects(nil, nil)
		s.pass(5, s.allProcessed())
		s.requireQuiet(3)
		s.requireNothingOpen()
	}
}

func lockTables(s *shop) {
	migration := must(s.pool.Begin(s.t.Context()))
	s.t.Cleanup(func() { _ = migration.Rollback(context.WithoutCancel(s.t.Context())) })
	must(migration.Exec(s.t.Context(), "lock table label, history in share mode"))
	s.release = func() { require.NoError(s.t, migration.Commit(s.t.Context())) }
}

func freeze(s *shop) {
	require.NoError(s.t, s.process.Process.Signal(syscall.SIGSTOP))
	// On a busy machine, threads go on working for a moment after the signal.
	must(syscall.Wait4(s.process.Process.Pid, nil, syscall.WUNTRACED, nil))
	s.isSilent = true
	s.release = func() {
		require.NoError(s.t, s.process.Process.Signal(syscall.SIGCONT))
		s.isSilent = false
	}
}

// useOrdinaryRole has the service and the person connect as a role whose privileges can be revoked.
func (s *shop) useOrdinaryRole() {
	s.exec("grant all on all tables in schema public to pg_monitor; grant all on all sequences in schema public to pg_monitor")
	address := must(url.Parse(s.pool.Config().ConnString()))
	address.RawQuery += "&role=pg_monitor"
	s.export("DATABASE_URL=" + address.String())
}

func revokeClaims(s *shop) {
	s.useOrdinaryRole()
	s.restart(syscall.SIGTERM, good)
	stall(func(s *shop) { s.exec("revoke insert on idempotency_claim from pg_monitor") })(s)
}

// revoke takes a privilege from a running release, and then sends an event.
func revoke(privilege string, r release) func(*shop) {
	return func(s *shop) {
		s.useOrdinaryRole()
		s.restart(syscall.SIGTERM, r)
		s.log.Await(s.t, listening)
		s.exec("revoke " + privilege + " from pg_monitor")
		s.send(newEvent(1, "changed"))
	}
}

func refuseConnections(s *shop) {
	admin := pgtest.Pool(s.t, 1)
	must(admin.Exec(s.t.Context(), "alter database "+s.name+" allow_connections false"))
	must(admin.Exec(s.t.Context(), "select pg_terminate_backend(pid) from pg_stat_activity where datname = $1", s.name))
	s.hasNoDatabase = true
	s.release = func() {
		must(admin.Exec(s.t.Context(), "alter database "+s.name+" allow_connections true"))
		s.pool.Reset()
		s.hasNoDatabase = false
	}
	s.send(singleOrders("waiting", 5)...)
}

func acceptConnections(s *shop) {
	s.release()
	s.requireEffects(nil, nil)
	s.requireCalm()
}

// rollOut starts the next instance before it stops the previous one, under traffic.
func rollOut(s *shop) {
	previous := instance{process: s.process, log: s.log, ended: s.ended}
	s.send(traffic("before", 20)...)
	s.start(good)
	s.log.Await(s.t, listening)
	s.send(traffic("during", 20)...)
	s.pass(1, sums{})

	require.NoError(s.t, previous.process.Process.Signal(syscall.SIGTERM))
	await.Receive(s.t, previous.ended)
	s.hasCrashed = true
	s.send(traffic("after", 20)...)

	s.requireEffects(nil, nil)
	require.Empty(s.t, append(previous.log.With("ERROR idempotency"), s.log.With("ERROR idempotency")...))
}

// keepExpiredClaims lets six busy hours pass, in which the service may not delete its claims.
func keepExpiredClaims(s *shop) {
	s.exec(`create function keep_rows() returns trigger language plpgsql as $$ begin raise 'rows are under a legal hold'; end $$;
		create trigger keep_rows before delete on idempotency_claim for each row execute function keep_rows()`)
	s.exec("update idempotency_claim set claimed_at = claimed_at - interval '31 days' where event_id = '" + s.sent[0].ID + "'")
	// A purge needs a later claim as proof that the broker has been delivering since.
	s.exec("update idempotency_claim set claimed_at = claimed_at - interval '15 days' where event_id = '" + s.sent[1].ID + "'")
	deploy(unparked, 5)(s)
	s.requireEffects(nil, nil)
	s.pass(2, s.allProcessed())

	s.send(traffic("later", 5)...)
	s.requireEffects(nil, nil)
	s.pass(6*60, s.allProcessed().and(idle))
	s.scrapes[len(s.scrapes)-1].isGradual = true
}

func replayOldEvents(s *shop) {
	s.exec("update idempotency_claim set claimed_at = claimed_at - interval '20 days'")
	s.send(s.sent[1])
}

func handlerIsRenamed(s *shop) {
	s.beBusy()

	s.restart(syscall.SIGTERM, renamed)

	s.log.Await(s.t, "ERROR", "the subscriber ID is new", "subscriber="+printLabels, labels)
	s.beBusy()
	s.requireQuiet(50, labels)
	s.stop(syscall.SIGTERM)
	goBack(s, strings.NewReplacer("from shipping.", "from public."))
}

func schemaIsAdded(s *shop) {
	s.restart(syscall.SIGTERM, moved)

	s.send(traffic("moved", 10)...)
	s.requireEffects(nil, nil)
	require.Len(s.t, s.log.WithoutClaims().With("created an empty table of claims", "other_schemas=public"), 1)
	require.Len(s.t, s.log.WithoutClaims().With("ERROR", "only in another schema", "[public]"), 2)
	s.stop(syscall.SIGTERM)
	goBack(s, strings.NewReplacer(printLabels, labels), strings.NewReplacer(printLabels, history, labels, history))
}

// goBack copies the new claims with the statement of the manual, in which the person has replaced the names. Then each event arrives again.
func goBack(s *shop, edits ...*strings.Replacer) {
	statement := manualtest.Block(s.t, "sql", "insert into public.idempotency_claim")
	for _, edit := range edits {
		s.exec(edit.Replace(statement))
	}
	s.start(good)

	s.send(append(s.sent, traffic("later", 10)...)...)
	s.requireEffects(nil, nil)
	require.Empty(s.t, append(s.log.WithoutClaims().All(), s.log.With("subscriber ID is new")...))
}

// tablesAreDropped does what Atlas and bun do. The tests in integration/migrations run those tools.
func tablesAreDropped(s *shop) {
	s.stop(syscall.SIGTERM)
	s.backUp()
	var tables string
	require.NoError(s.t, s.pool.QueryRow(s.t.Context(), `select string_agg(tablename, ', ') from pg_tables where tablename like 'idempotency\_%'`).Scan(&tables))
	s.exec("drop table " + tables)

	s.start(good)

	s.requireStatus("No processed events were found")
	require.Len(s.t, s.log.WithoutClaims().With("created an empty table of claims", "redelivered events will be processed again"), 1)
	s.stop(syscall.SIGTERM)
	s.runBlock(restoreBackup)
	goBack(s)
}

// beBusy lets two or three events a minute arrive for 70 simulated minutes.
func (s *shop) beBusy() {
	s.pass(1, idle)
	busy := traffic(fmt.Sprint("busy", len(s.sent)), 3*70)
	s.send(without(busy, paid(busy))...)
	s.requireEffects(nil, nil)
	s.pass(70, s.allProcessed())
	s.scrapes[len(s.scrapes)-1].isGradual = true
}

// allProcessed has the sum at which the counters of the latest process stop.
func (s *shop) allProcessed() sums {
	return sums{`outcome="processed"`: float64(2*len(s.sent) - s.processedBefore)}
}

// spreadClaims spreads the claims of each subscriber over the last 70 minutes.
func (s *shop) spreadClaims() {
	s.exec(`update idempotency_claim c set claimed_at = now() - interval '70 minutes' * share
		from (select subscriber_id, event_id, percent_rank() over (partition by subscriber_id order by claimed_at desc, event_id) as share from idempotency_claim) r
		where (r.subscriber_id, r.event_id) = (c.subscriber_id, c.event_id)`)
}

// interruptReplay leaves behind what a killed replay command does. The drills in integration/replay kill a real one.
func interruptReplay(s *shop) {
	s.run("pause", labels)
	const insert = "insert into idempotency_claim (subscriber_id, event_id, topic) values ($1, $2, '')"
	must(s.pool.Exec(s.t.Context(), insert, pause.ReplayPrefix+labels, pause.EventID))
}
