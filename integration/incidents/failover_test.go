package incidents

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/pgserver"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// failover is a fleet whose asynchronous standby was promoted after it had fallen behind.
type failover struct {
	*fleet
	old, promoted availabilitytest.Server
	// lastCommit is what the guide's query says about the promoted server.
	lastCommit time.Time
	// discarded was discarded on the old primary. The two waiting events were still parked there.
	discarded event
	waiting   []event
}

func oldPrimaryIsReadable(f *fleet) {
	o := failOver(f)
	o.stopAll()
	o.save()
	o.importSaved()
	o.redeliver()

	// Until its correction has been rebuilt, the check holds back the downstream handler.
	out, err := o.shell(o.block("restore-check.sql"), "")
	require.Error(f.t, err)
	require.Contains(f.t, out, labels+"|1\n")
	require.Equal(f.t, []string{numericZip.ID}, o.listed("unfinished.csv"))

	o.correctAndResume()
	o.requireNoneMissing()
	o.discardWaiting()
}

func oldPrimaryIsGone(f *fleet) {
	o := failOver(f)
	o.stopAll()

	// The provider knows each payment's request, and the log says what was discarded.
	var calls strings.Builder
	for _, request := range o.payments() {
		key, _, _ := strings.Cut(request, ":")
		if postage := regexp.MustCompile(`^postage-(O-\d+)-(.*)`).FindStringSubmatch(key); postage != nil {
			eventID := postage[1] + "/" + postage[2]
			key = idempotency.ShortKey(labels + "\x00" + eventID + "\x00payment")
		}
		fmt.Fprintf(&calls, "%s,%s,\"\"\"%s\"\"\",true,%s\n", capture.Name, key, request, o.now())
	}
	require.NoError(f.t, os.Mkdir(filepath.Join(o.dir, "saved"), 0o700))
	o.writeFile("saved/calls.csv", calls.String())
	o.step("restore-calls.sql")
	o.step(skipEvent, "EVENT_ID="+o.discarded.ID)

	o.redeliver()
	o.correctAndResume()
	o.discardWaiting()
}

func serviceOutrunsAFailover(f *fleet) {
	o := failOver(f)
	// The service finds the new primary by itself, where this event lacks the order's first one.
	o.send(packed)
	o.goOn(20)
	require.Contains(f.t, o.awaitParked(packed.ID), "not placed")
	o.awaitNoLag("-orders")
	o.awaitPrinter()

	o.stopAll()
	o.save()
	o.importSaved()
	_, err := o.shell(o.block("restore-check.sql"), "")
	require.Error(f.t, err)
	for _, e := range []event{packed, o.waiting[0]} {
		o.run("discard-key", labels, e.ID)
		o.run("forget", labels, e.ID)
	}

	// The downstream handler has updated the labels, so the replay command would refuse to remove them.
	o.step(pausePrinter)
	o.step(pauseHandler)
	o.undoByHand(printLabels, asInGuides(o.lastCommit), undoParcels)
	o.undoByHand(labels, asInGuides(o.lastCommit), undoLabels)
	o.rewindBoth()
	o.step(resumeHandler)
	o.catchUp()

	o.correctAndResume()
	o.requireNoneMissing()
	o.discardWaiting()
}

// failOver leaves the service running, with the promoted standby as its only database.
func failOver(f *fleet) *failover {
	worthless := flood(3)
	worthless[0].ID = "O-665/flood"
	o := &failover{fleet: f, discarded: worthless[0], waiting: worthless[1:]}
	o.old = availabilitytest.NewServer(f.t, "127.0.0.1")
	o.old.Exec(f.t, "create table payment (n serial, event_id text);"+chainTables)
	o.promoted = o.old.NewStandby(f.t)
	o.use(o.old)
	o.export("DATABASE_URL=" + pgserver.PrimaryURL(o.old.Server, o.promoted.Server))
	o.deploy(good)
	o.send(o.waiting[0])
	o.goOn(20)
	o.awaitNoLag("-orders")
	o.awaitPrinter()
	o.cutReplication()

	o.send(numericZip, placed, o.discarded, o.waiting[1])
	o.goOn(40)
	o.awaitParked(numericZip.ID)
	o.correct(numericZip)
	o.awaitParked(o.discarded.ID)
	o.run("discard-parked", labels, o.discarded.ID)
	o.awaitOnlyWaiting()
	o.awaitPrinter()

	// The payments belong to the provider, so they outlive the old primary.
	payments, labelsBefore := o.payments(), o.count("label")
	require.NoError(f.t, o.old.Kill())
	require.NoError(f.t, o.promoted.Promote())
	o.use(o.promoted)
	require.Less(f.t, o.count("label"), labelsBefore)
	require.Less(f.t, o.count("payment"), len(payments))
	o.exec("delete from payment")
	must(o.pool.Exec(f.t.Context(), "insert into payment (event_id) select unnest($1::text[])", payments))

	out := o.runBlock("pg_last_xact_replay_timestamp")
	o.lastCommit = must(time.Parse("2006-01-02 15:04:05.999999-07\n", out))
	log := must(os.ReadFile(filepath.Join(o.promoted.Dir, "log")))
	require.Contains(f.t, string(log), "last completed transaction was at log time")
	return o
}

// use makes a server the one that the test reads and the provider writes to.
func (o *failover) use(s availabilitytest.Server) {
	o.pool = pgtest.Open(o.t, must(pgxpool.ParseConfig(s.URL())))
}

// cutReplication lets the standby catch up, and then disconnects it.
func (o *failover) cutReplication() {
	o.awaitCount("pg_stat_replication where replay_lsn >= pg_current_wal_flush_lsn()", 1)
	o.promoted.Exec(o.t, "alter system set primary_conninfo = ''")
	o.promoted.Exec(o.t, "select pg_reload_conf()")
	o.awaitCount("pg_stat_replication", 0)
}

func (o *failover) payments() []string {
	rows := must(o.pool.Query(o.t.Context(), "select event_id from payment order by n"))
	return must(pgx.CollectRows(rows, pgx.RowTo[string]))
}

// save starts the old primary as the guide says, and exports from it. The service's connection
// string still names that server first.
func (o *failover) save() {
	// The block is split, because only the server's owner may run pg_ctl.
	signal, start, _ := strings.Cut(o.block("standby.signal"), " && ")
	out, err := o.shell(signal+`; chmod a+rw "$PGDATA/standby.signal"`, "", "PGDATA="+filepath.Join(o.old.Dir, "data"))
	require.NoError(o.t, err, out)
	options := fmt.Sprintf("%s -h %s -p %d", find(o.t, `^pg_ctl start -l \S+ -o '(.*)'`, start), o.old.Host, o.old.Port)
	require.NoError(o.t, o.old.Run("pg_ctl", "start", "-l", filepath.Join(o.old.Dir, "log"), "-o", options))

	out, err = o.shell(`psql "$DATABASE_URL" -c 'begin read write'`, "", "DATABASE_URL="+o.old.URL())
	require.Error(o.t, err, out)
	saveFrom := asInGuides(o.lastCommit.Add(-24 * time.Hour))
	o.step("restore-save.sql", "DATABASE_URL="+o.old.URL(), "SAVE_FROM="+saveFrom)
}

func (o *failover) importSaved() {
	o.step("restore-calls.sql")
	o.step("restore-discards.sql")
	o.step(retryHandler)
}

func (o *failover) rewindTo() string { return asInGuides(o.lastCommit.Add(-time.Hour)) }

// redeliver rewinds the broker, and waits until the upstream handler has caught up.
func (o *failover) redeliver() {
	o.rewindBoth()
	o.step(pausePrinter)
	o.catchUp()
}

func (o *failover) rewindBoth() {
	for _, topic := range []string{"-orders", "-labels"} {
		o.rewind(o.name+topic, o.name+topic, o.rewindTo())
	}
}

func (o *failover) catchUp() {
	o.deploy(good)
	o.awaitNoLag("-orders")
	o.awaitParked(numericZip.ID)
}

func (o *failover) correctAndResume() {
	o.correct(numericZip)
	o.awaitOnlyWaiting()
	o.step(resumePrinter)
	o.awaitOnlyWaiting()
	o.awaitPrinter()
}

func (o *failover) awaitOnlyWaiting() {
	o.awaitNoLag("-orders")
	o.awaitCount(parkedOf(labels), len(o.waiting))
}

func (o *failover) requireNoneMissing() {
	require.Equal(o.t, "0\nNot missing, but parked as in the old database: 2\n", o.runBlock("restore-check.sql"))
}

// discardWaiting clears the events that the control run doesn't have.
func (o *failover) discardWaiting() {
	o.awaitParked(o.waiting[0].ID)
	o.run("discard-key", labels, o.waiting[0].ID)
}
