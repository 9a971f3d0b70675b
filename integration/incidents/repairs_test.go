package incidents

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestRepairs checks that each repair ends with the rows and payments of a run without its incident.
//
//nolint:paralleltest // Beside TestIncidents, it would need more connections than the server has.
func TestRepairs(t *testing.T) {
	compareWithControl(t, 3, map[string]func(*fleet){
		"ChainIsRestored":           chainIsRestored,
		"RestoreRewindsTooLittle":   restoreRewindsTooLittle,
		"OldPrimaryIsReadable":      oldPrimaryIsReadable,
		"OldPrimaryIsGone":          oldPrimaryIsGone,
		"ServiceOutrunsAFailover":   serviceOutrunsAFailover,
		"OldReleaseFailsOnANewType": oldReleaseFailsOnANewType,
		"OldReleaseIsPaused":        oldReleaseIsPaused,
		"OldReleaseHasIgnoredAType": oldReleaseHasIgnoredAType,
		"OrderingKeyIsFlooded":      orderingKeyIsFlooded,
	})
}

func compareWithControl(t *testing.T, instances int, incidents map[string]func(*fleet)) {
	t.Helper()
	command := buildTools(t)
	var control []string
	controlled := make(chan struct{})
	var all sync.WaitGroup
	all.Go(func() {
		defer close(controlled)
		t.Run("Control", func(t *testing.T) { control = nothingHappens(newFleet(t, command, instances)) })
	})
	for name, incident := range incidents {
		// The incidents mostly wait, so they run at once, whatever -parallel says.
		all.Go(func() {
			t.Run(name, func(t *testing.T) {
				f := newFleet(t, command, instances)
				incident(f)
				got := f.finish()

				<-controlled
				require.NotEmpty(t, control, "the subtest Control must run and pass")
				require.Equal(t, control, got)
			})
		})
	}
	all.Wait()
}

func nothingHappens(f *fleet) []string {
	f.deploy(good)

	rows := f.finish()

	refunds := f.count("refund")
	require.NotZero(f.t, refunds)
	require.Equal(f.t, len(f.sent)-refunds, f.count(fmt.Sprintf("label where printed = '%d;'", price)))
	require.Equal(f.t, f.count("label"), f.count("parcel"))
	require.NotZero(f.t, f.count("payment where event_id like 'postage-%'"))
	require.Equal(f.t, f.count("payment"), 2*f.count("payment where event_id like 'postage-%'"))
	return rows
}

func chainIsRestored(f *fleet) {
	f.deploy(good)
	f.goOn(20)
	rewindTo := f.now()
	worthless := flood(30)
	// The backup has a part of the flood as parked events.
	f.send(worthless[:10]...)
	f.goOn(20)
	f.awaitNoLag("-orders")
	f.backUp()

	// After the restore, this event's label is missing until the next correction, so the downstream handler must wait for that.
	f.send(numericZip)
	f.awaitParked(numericZip.ID)
	f.correct(numericZip)
	f.send(worthless[10:]...)
	f.goOn(80)
	f.awaitNoLag("-orders")
	f.run("discard-key", labels, worthless[0].ID)
	// The record of changes lists these two events as skipped and discarded, although both have had their effect.
	f.run("skip", labels, culprit)
	f.run("forget", labels, culprit)
	original := newEvent(104, "packed")
	conflict := original
	conflict.Zip = []byte(`"20095"`)
	f.send(paidCulprit, original, conflict)
	f.awaitParked(conflict.ID)
	f.run("discard-parked", labels, conflict.ID)
	f.awaitCount("idempotency_parked", 0)
	f.awaitPrinter()

	f.stopAll()
	f.step("restore-save.sql", "SAVE_FROM="+rewindTo)
	f.step(restoreBackup)
	require.Equal(f.t, 10, f.count("idempotency_parked where event_id like 'O-666/%'"))
	f.step("restore-calls.sql")
	f.step("restore-discards.sql")
	f.step(retryHandler)
	f.rewind(f.name+"-orders", f.name+"-orders", rewindTo)
	f.rewind(f.name+"-labels", f.name+"-labels", rewindTo)
	f.step(pausePrinter)
	f.deploy(good)
	f.awaitNoLag("-orders")
	require.Contains(f.t, f.awaitParked(conflict.ID), "different content")
	f.run("discard-parked", labels, conflict.ID)
	f.awaitParked(numericZip.ID)
	f.correct(numericZip)
	f.awaitCount("idempotency_parked", 0)
	out, err := f.shell(f.block("restore-check.sql"), "")
	require.Error(f.t, err)
	require.Contains(f.t, out, printLabels+"|")
	require.NotContains(f.t, out, labels+"|")
	f.step(resumePrinter)
	f.awaitIdle()
	require.Equal(f.t, "0\n", f.runBlock("restore-check.sql"))
}

func restoreRewindsTooLittle(f *fleet) {
	rewindTo := f.now()
	f.deploy(good)
	f.goOn(20)
	f.awaitIdle()
	f.backUp()
	f.goOn(20)
	f.awaitIdle()
	tooLate := f.now()
	f.goOn(20)
	f.awaitIdle()

	f.stopAll()
	for _, text := range []string{"restore-save.sql", restoreBackup, "restore-calls.sql", "restore-discards.sql"} {
		f.step(text, "SAVE_FROM="+rewindTo)
	}
	f.rewind(f.name+"-orders", f.name+"-orders", tooLate)
	f.rewind(f.name+"-labels", f.name+"-labels", rewindTo)
	f.step(pausePrinter)
	since := f.now()
	f.deploy(good)
	f.awaitNoLag("-orders")
	out, err := f.shell(f.block("restore-check.sql"), "")
	require.Error(f.t, err)
	require.Contains(f.t, out, labels+"|20\n")

	// The missing events run after the later ones, and leave old states behind.
	f.stopAll()
	f.rewind(f.name+"-orders", f.name+"-orders", rewindTo)
	f.deploy(good)
	f.awaitNoLag("-orders")
	f.awaitCount(parkedOf(labels), 0)
	out, err = f.shell(f.block("restore-check.sql"), "")
	require.Error(f.t, err)
	require.NotContains(f.t, out, labels+"|")

	subtract := f.writeFile("subtract.sql", `update order_state
		set labels = labels - (select count(*) from removed_label where split_part(event_id, '/', 1) = order_id)`)
	f.replay(labels, "--since", since, "--table", "label", "--table", "refund", "--undo-sql", filepath.Join(f.dir, subtract), "--yes")
	f.step(resumePrinter)
	f.awaitIdle()
	require.Equal(f.t, "0\n", f.runBlock("restore-check.sql"))
}

func oldReleaseFailsOnANewType(f *fleet) {
	parkRefunds(f)

	f.deploy(lacksRefunds)
	f.goOn(60)
	f.awaitNoLag("-orders")
	// The old release has met the new type both in the table and at the broker.
	f.awaitCount("idempotency_parked where error like '%no account%'", 0)
	require.NotZero(f.t, f.count("idempotency_parked where error like '%no handler found%'"))

	f.deploy(good)
}

func oldReleaseIsPaused(f *fleet) {
	parkRefunds(f)

	f.run("pause", labels)
	f.deploy(ignoresRefunds)
	f.goOn(60)
	for _, in := range f.instances {
		in.log.Await(f.t, "the handler is paused")
	}

	f.deploy(good)
	f.step(resumeHandler)
}

// oldReleaseHasIgnoredAType follows the steps for a service that can't use the replay command.
func oldReleaseHasIgnoredAType(f *fleet) {
	rewindTo := f.now()
	parkRefunds(f)
	since := f.now()

	f.deploy(ignoresRefunds)
	f.goOn(60)
	f.awaitNoLag("-orders")
	f.awaitCount("idempotency_parked", 0)
	require.Zero(f.t, f.count("refund"))

	f.deploy(good)
	f.step(pausePrinter)
	f.step(pauseHandler)
	f.exec("create table label_before_fix as table label")
	f.undoByHand(labels, since, undoLabels)
	f.rewind(f.name+"-orders", f.name+"-orders", rewindTo)
	f.step(resumeHandler)

	f.awaitNoLag("-orders")
	f.awaitCount(parkedOf(labels), 0)
	f.exec("update label l set printed = b.printed from label_before_fix b where b.event_id = l.event_id")
	f.step(resumePrinter)
}

// parkRefunds runs the release that the team then rolls back.
func parkRefunds(f *fleet) {
	f.deploy(failsRefunds)
	f.goOn(60)
	f.awaitNoLag("-orders")
	require.NotZero(f.t, f.count("idempotency_parked where error like '%no account%'"))
}

func orderingKeyIsFlooded(f *fleet) {
	// With kafkamessage.Parallel, the partition would stop only after thousands of further events.
	f.atOnce = 0
	f.deploy(good)
	worthless := flood(2*keyLimit + keyLimit/2)
	f.send(worthless...)
	f.goOn(100)
	f.awaitCount("idempotency_parked_name where full_at > 0", 1)
	require.Greater(f.t, f.lag("-orders"), int64(len(worthless)-keyLimit), "valid events wait behind the flood")

	const from = "idempotency_parked where event_id like 'O-666/%'"
	for left := worthless; len(left) > 0; left = left[min(keyLimit, len(left)):] {
		f.awaitCount(from, min(keyLimit, len(left)))
		f.awaitParked(left[0].ID)
		id := left[0].ID
		f.step("idempotency discard-key --yes", "EVENT_ID="+id, "TOKEN="+find(f.t, `token +(\S+)`, f.run("parked", id)))
	}

	changes, copied := f.runBlock("idempotency changes "+labels), string(must(os.ReadFile(filepath.Join(f.dir, "copy.json"))))
	for _, e := range worthless {
		require.Regexp(f.t, e.ID+`\b.*`+f.positions[e.ID]+`\b`, changes)
		require.Contains(f.t, copied, string(must(json.Marshal(must(json.Marshal(e))))), "the payload of "+e.ID)
	}
}

// flood returns paid events of one order that the handler cannot read.
func flood(n int) []event {
	events := make([]event, n)
	for i := range events {
		events[i] = withNumericZip(666)
		events[i].ID = fmt.Sprint("O-666/flood-", i)
	}
	return events
}
