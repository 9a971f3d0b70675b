package incidents

import (
	"fmt"
	"net/url"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"
)

func consumerCannotReachItsBroker(s *shop) {
	noticeStall(s, func() { s.get("/consumers/down") }, func() { s.get("/consumers/up") })
}

func lockHoldsEveryMessage(s *shop) {
	migration := must(s.pool.Begin(s.t.Context()))
	defer func() { _ = migration.Rollback(s.t.Context()) }()
	noticeStall(s, func() { must(migration.Exec(s.t.Context(), "lock table label, history in share mode")) },
		func() { require.NoError(s.t, migration.Commit(s.t.Context())) })
}

func grantIsRevoked(s *shop) {
	s.exec("grant all on all tables in schema public to pg_monitor; grant all on all sequences in schema public to pg_monitor")
	address := must(url.Parse(s.pool.Config().ConnString()))
	address.RawQuery += "&role=pg_monitor"
	s.restart(syscall.SIGTERM, good, "DATABASE_URL="+address.String())

	noticeStall(s, func() { s.exec("revoke insert on idempotency_claim from pg_monitor") },
		func() { s.exec("grant insert on idempotency_claim to pg_monitor") })
}

// deploymentReadsTheWrongTopic has no error anywhere, and its new process has no counters.
func deploymentReadsTheWrongTopic(s *shop) {
	noticeStall(s, func() { s.restart(syscall.SIGTERM, misrouted) }, func() { s.restart(syscall.SIGTERM, good) })
}

// processIsFrozen answers neither Prometheus nor the person, who only has the command.
func processIsFrozen(s *shop) {
	s.beBusy()
	s.ageClaims(3 * time.Hour)
	require.NoError(s.t, s.process.Process.Signal(syscall.SIGSTOP))
	// On a busy machine, threads go on working for a moment after the signal.
	must(syscall.Wait4(s.process.Process.Pid, nil, syscall.WUNTRACED, nil))
	s.send(traffic("waiting", 5)...)

	s.scrapes = append(s.scrapes, scrape{takenAt: time.Now(), from: s.minutes(), minutes: 3 * 60})

	s.requireQuiet(3*60-14, labels, history)
	require.Contains(s.t, s.run("status"), labels+" was busy and went quiet 3 hours ago")
	require.NoError(s.t, s.process.Process.Signal(syscall.SIGCONT))
	requireFlow(s)
}

// noticeStall lets a busy service stand still for three hours, and checks the alert, the page and the command.
func noticeStall(s *shop, begin, end func()) {
	s.beBusy()
	s.ageClaims(3 * time.Hour)
	begin()
	s.send(traffic("waiting", 5)...)

	s.pass(3*60, sums{})

	s.requireQuiet(3*60-14, labels, history)
	s.requireShown("", []string{"status"}, []string{s.name, "The last event was processed 3 hours ago", "busy and went quiet|Busy handlers that went quiet"})
	require.NotContains(s.t, s.get("/idempotency/"), "Nothing here needs you")
	end()
	requireFlow(s)
}

func requireFlow(s *shop) {
	s.requireEffects(nil, nil)
	s.pass(5, s.allProcessed())
	s.requireQuiet(3)
	require.NotContains(s.t, s.run("status"), "quiet")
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
	statement := find(s.t, "```sql\n(insert into public.idempotency_claim[^`]*)```", string(must(os.ReadFile("../../docs/troubleshooting.md"))))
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
	s.runBlock("restore.md", "pg_restore")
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

// ageClaims spreads the claims of each subscriber over 70 minutes that have ended some time ago.
func (s *shop) ageClaims(by time.Duration) {
	s.exec(fmt.Sprintf(`update idempotency_claim c set claimed_at = now() - interval '%f seconds' - interval '70 minutes' * share
		from (select subscriber_id, event_id, percent_rank() over (partition by subscriber_id order by claimed_at desc, event_id) as share from idempotency_claim) r
		where (r.subscriber_id, r.event_id) = (c.subscriber_id, c.event_id)`, by.Seconds()))
}
