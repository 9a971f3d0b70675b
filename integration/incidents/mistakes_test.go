package incidents

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// TestMistakes lets a person make one mistake in a repair. Either it does no harm, or a check prints the harm and the person follows
// its advice. Each ends with the rows and payments of a run without the incident.
//
//nolint:paralleltest // Beside the other tests, it would need more connections than the server has.
func TestMistakes(t *testing.T) {
	incidents := map[string]func(*fleet){"RestoreRewindsTooLittle": restoreRewindsTooLittle}
	for name, mistake := range map[string]func(*badDay){
		"RewindIsShort":              rewindIsShort,
		"ShortRewindParksAnEvent":    shortRewindParksAnEvent,
		"ParkedEventIsDiscarded":     parkedEventIsDiscarded,
		"ShortRewindChangesAPayment": shortRewindChangesAPayment,
		"TemporaryClaimsAreLeft":     temporaryClaimsAreLeft,
		"DownstreamIsOverlooked":     downstreamIsOverlooked,
		"RoleIsWrong":                roleIsWrong,
		"FixNeedsARecovery":          fixNeedsARecovery,
		"EventsAreDeleted":           eventsAreDeleted,
		"RetryIsSkipped":             retryIsSkipped,
		"PauseIsSkipped":             pauseIsSkipped,
		"UndoIsSkipped":              undoIsSkipped,
		"UndoComesAfterForget":       undoComesAfterForget,
		"ForgetIsSkipped":            forgetIsSkipped,
		"RewindIsSkipped":            rewindIsSkipped,
		"ResumeIsSkipped":            resumeIsSkipped,
		"EachStepIsRepeated":         eachStepIsRepeated,
		"UndoIsRepeatedLater":        undoIsRepeatedLater,
		"RehearsalIsObeyed":          rehearsalIsObeyed,
	} {
		incidents[name] = func(f *fleet) {
			d := newBadDay(f)
			mistake(d)
			d.requireComplete()
		}
	}
	compareWithControl(t, 1, incidents)
}

// badDay is a recovery whose fix is deployed. The bad release has left wrong rows and parked events.
type badDay struct {
	recovery
	// noon lies between the events of the bad release, and offsetsAtNoon has the ends of the partitions at that time.
	noon          string
	offsetsAtNoon map[int32]int64
}

func newBadDay(f *fleet) *badDay {
	d := &badDay{fleet: f, rewindTo: f.now(), offsetsAtNoon: make(map[int32]int64)}
	f.deploy(good)
	f.goOn(5)
	f.awaitIdle()
	// The downstream handler lags, so it also has claims since that time for messages that no replay publishes again.
	f.run("pause", printLabels)
	f.goOn(5)
	f.awaitNoLag("-orders")
	d.since = f.now()
	f.run("resume", printLabels)

	f.deploy(overpriced)
	f.send(placed)
	f.goOn(20)
	f.awaitNoLag("-orders")
	d.noon = f.now()
	for partition, commit := range f.commits(f.name+"-orders", f.name+"-orders") {
		d.offsetsAtNoon[partition] = max(commit.Offset, 0)
	}
	f.goOn(20)
	f.awaitNoLag("-orders")
	require.NotZero(f.t, f.count("label where cents = 1200"))
	f.deploy(good)
	return d
}

// retry clears the parked events before a replay.
func (d *badDay) retry() {
	d.retryAll(retryHandler)
	d.awaitIdle()
}

// replayFromNoon leaves out the older half of the undone events.
func (d *badDay) replayFromNoon() {
	short := d.recovery
	short.rewindTo = d.noon
	short.replay()
}

func rewindIsShort(d *badDay) {
	d.retry()
	d.replayFromNoon()

	d.requireMissing()
	d.replay()
}

func shortRewindParksAnEvent(d *badDay) {
	d.parkByShortRewind()
	require.NotEqual(d.t, "0\n", d.runBlock(countNotParked))
	d.requireComplaint("events are missing")
	require.Contains(d.t, d.runUsage("event_id from undone.missing"), placed.ID)

	d.putBack()
	d.retry()
	d.replay()
}

func parkedEventIsDiscarded(d *badDay) {
	d.parkByShortRewind()
	d.run("discard-parked", labels, packed.ID)

	d.requireMissing()
	d.run("forget", labels, packed.ID)
	d.replay()
}

func (d *badDay) parkByShortRewind() {
	d.send(packed)
	d.retry()
	d.replayFromNoon()
	d.awaitParked(packed.ID)
	d.awaitNoLag("-orders")
	d.awaitPrinter()
}

// A new event runs without the rows of its order, and its message asks for too little postage.
func shortRewindChangesAPayment(d *badDay) {
	d.send(packed)
	d.retry()
	replayFrom := func(time string) (missing string) {
		d.undoDownstream()
		d.admitMessages()
		d.pauseDownstream()
		d.undoUpstream()
		d.forget()
		d.fleet.rewind(d.name+"-orders", d.name+"-orders", time)
		d.resume()
		d.awaitNoLag("-orders")
		d.awaitCount("idempotency_parked", 0)
		return d.runBlock("count-missing.sql")
	}
	tooLate := d.now()
	d.pause()
	d.send(shipped)
	require.NotEqual(d.t, "0\n", replayFrom(tooLate))

	d.pause()
	require.True(d.t, slices.ContainsFunc(d.published(), func(msg *message.Message) bool {
		var label labelCreated
		return json.Unmarshal(msg.Payload, &label) == nil && label.EventID == shipped.ID && label.Postage == 0
	}))
	require.Equal(d.t, "0\n", replayFrom(d.rewindTo))
	d.releasePayments()
}

// The replayed events have new claims and old records. The person overlooks that, and still has the copies of the first recovery.
func fixNeedsARecovery(d *badDay) {
	fixed := d.now()
	d.retry()
	d.replay()
	d.awaitIdle()
	d.exec("update label set cents = 13 where event_id in (select event_id from idempotency_claim where claimed_at >= '" + fixed + "')")
	second := recovery{fleet: d.fleet, since: fixed, rewindTo: fixed}
	second.succeed(d.usage("set since"))
	second.replay()

	second.requireMissing()
	second.rewindTo = d.rewindTo
	second.replay()
	d.since = fixed
}

func eventsAreDeleted(d *badDay) {
	d.retry()
	require.NoError(d.t, must(sarama.NewClusterAdminFromClient(d.kafka)).DeleteRecords(d.name+"-orders", d.offsetsAtNoon))
	firstReplay := d.now()
	d.replay()
	d.requireMissing()

	printed := d.putBack()
	require.Contains(d.t, printed, "1200;")
	require.Contains(d.t, printed, "\n "+placed.ID+"\n", "the event IDs have their own list, because an event may have no row")
	require.NotContains(d.t, d.putBack(), "1200;", "a repetition puts nothing back")
	d.exec(`update label set cents = 12, printed = '12;' where cents = 1200;
		update order_state set cents = 12 where cents = 1200`)
	d.since = firstReplay
	d.succeed(d.usage("set since"))
	d.replay()

	d.requireMissing()
	d.goOn(5)
	d.runUsage("put-back.sql", "HANDLER="+printLabels, "TABLES=parcel", "PUT_BACK_SQL=none")
	d.exec("update parcel set cents = 12 where cents = 1200")
}

// The person also overlooks that the rehearsal has not reached its question.
func retryIsSkipped(d *badDay) {
	require.Contains(d.t, d.pauseOnce(), "has parked events")
	d.undo()

	d.obey(d.refusal())
	d.replay()
}

func pauseIsSkipped(d *badDay) {
	d.retry()
	d.undo()
	d.goOn(5)
	d.awaitIdle()
	d.obey(d.refusal())

	require.NotEqual(d.t, d.undone, d.asked(), "events have run since the undo")
	d.replay()
}

func undoIsSkipped(d *badDay) {
	d.retry()
	d.pause()
	d.undoDownstream()
	d.admitMessages()
	d.forgetBlindly()

	d.replayDoubled()
}

func undoComesAfterForget(d *badDay) {
	d.retry()
	d.pause()
	d.forgetBlindly()
	d.undo()

	d.replayDoubled()
}

// replayDoubled replays events that are forgotten but not undone, and then follows the advice of the check.
func (d *badDay) replayDoubled() {
	d.rewind()
	d.resume()
	d.awaitNoLag("-orders")
	d.awaitCount("idempotency_outbox", 0)
	d.awaitNoLag("-labels")
	require.Negative(d.t, d.lackingRows())

	require.Empty(d.t, d.runBlock("count-missing.sql"), "a 0 would let a downstream handler pay for the doubled rows")
	d.requireComplaint("undo.sql undid no event")
	d.replay()

	// The undo has removed the rows of both runs.
	d.acceptDifferences("label", "refund")
}

func downstreamIsOverlooked(d *badDay) {
	d.retry()
	d.pause()
	d.createSchema()
	d.undoUpstream()
	d.forget()
	d.rewind()
	d.resume()
	d.awaitNoLag("-orders")
	d.awaitCount(parkedOf(labels), 0)
	d.awaitCount("idempotency_outbox", 0)
	d.awaitNoLag("-labels")

	out, err := d.check()
	require.Error(d.t, err)
	require.Contains(d.t, out, "conflicts are parked for "+printLabels)

	d.replay()
}

func roleIsWrong(d *badDay) {
	d.retry()
	d.pause()
	d.createSchema()
	d.pauseDownstream()
	block, sample := d.block("undo-downstream.sql"), "EVENT_ID="+labelCreatedID(placed.ID)
	d.succeed(strings.Replace(block, "$ROLES", "payment", 1))

	require.NotContains(d.t, d.runBlock(showTemporary, sample), "(discarded) until the replay")
	d.succeed(strings.Replace(block, "$ROLES", "payment, label-created", 1))
	require.Contains(d.t, d.runBlock(showTemporary, sample), "(discarded) until the replay")
	d.replay()
}

func temporaryClaimsAreLeft(d *badDay) {
	d.retry()
	d.pause()
	d.undoDownstream()
	d.undoUpstream()
	d.forget()
	d.rewind()
	d.resume()
	d.awaitIdle()

	d.requireComplaint("has skipped the right messages")
	d.replay()
}

func forgetIsSkipped(d *badDay) {
	d.retry()
	d.pause()
	d.undo()
	d.rewind()
	d.resume()

	d.requireMissing()
	d.replay()
}

func rewindIsSkipped(d *badDay) {
	d.retry()
	d.pause()
	d.undo()
	d.forget()
	// The person takes the list of the old offsets for the rewind.
	require.Contains(d.t, d.runBlock(`--group "$GROUP" --describe`, "KAFKA_BROKERS="+servers.Address(d.t, servers.Kafka), "GROUP="+d.name+"-orders"), "CURRENT-OFFSET")
	d.resume()

	d.requireMissing()
	d.replay()
}

func resumeIsSkipped(d *badDay) {
	d.retry()
	d.pause()
	d.undo()
	d.forget()
	d.rewind()

	d.requireComplaint("events are missing")
	d.replay()
}

func eachStepIsRepeated(d *badDay) {
	d.retry()
	for _, step := range []func(){func() { d.pause() }, d.undo, d.forgetBlindly, d.rewind, d.resume} {
		step()
		step()
	}
}

func undoIsRepeatedLater(d *badDay) {
	d.retry()
	d.replay()
	d.goOn(len(d.coming))
	d.awaitIdle()
	d.undoUpstream()

	d.requireMissing()
	d.replay()
}

func rehearsalIsObeyed(d *badDay) {
	d.retry()
	d.obey(d.pause())
	d.undo()
	d.forget()
	d.rewind()
	d.resume()
}

func restoreRewindsTooLittle(f *fleet) {
	r := &recovery{fleet: f, rewindTo: f.now(), isAfterRestore: true}
	f.deploy(good)
	f.goOn(20)
	f.awaitIdle()
	f.backUp()
	f.goOn(20)
	f.awaitIdle()
	tooLate := f.now()
	f.goOn(20)
	f.awaitIdle()
	// A pause is stored among the claims, but must not count as a missing event.
	f.run("pause", labels)

	f.stopAll()
	for _, text := range []string{"restore-save.sql", restoreBackup, "restore-calls.sql", "restore-discards.sql"} {
		f.step(text, "SAVE_FROM="+r.rewindTo)
	}
	f.rewind(f.name+"-orders", f.name+"-orders", tooLate)
	f.rewind(f.name+"-labels", f.name+"-labels", r.rewindTo)
	f.step(pausePrinter)
	r.since = f.now()
	f.deploy(good)
	f.awaitNoLag("-orders")

	out, err := f.shell(f.block("restore-check.sql"), "")
	require.Error(f.t, err)
	require.Contains(f.t, out, labels+"|20\n")

	r.replay()
	r.requireComplete()
	require.Equal(f.t, "0\n", f.runBlock("restore-check.sql"))
}
