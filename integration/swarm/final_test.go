package swarm

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
)

// This file follows OnFinalFailure. A callback counts as another run of the handler and writes to the same table, so the usual rules
// allow only one of the two to commit or publish. An event is closed once its callback has committed.

// Few random seeds close an event, so these are aimed at the features that a callback has to work with.
func TestFinalFailure(t *testing.T) {
	t.Parallel()
	const common = "store=sqlite final-failure=on permanent-errors=on bad-events=on unavailable=on outbox=plain|keyed two-handlers=on " +
		"backlog= parking-limit= with-pause= pause= delays= long-run= long-outage= discard= discard-key= run-first= broker-refusals= correct= skip= "

	for partner, aim := range map[string]string{
		"poison-queue=on": "parking= errors=on conflicts=on",
		"parking=ordered": noFaults + "permanent-errors= errors=on",
		"handler=batch":   "delivery=competing parking=unordered",
		"handler=ordered": "delivery=keyed parking=ordered lag=on call=",
		"call=plain":      "bad-provider=on parking=unordered",
		"lost-commits=on": "bad-database=on cuts=on database-outages=on crashes=on restarts=on parking=unordered",
	} {
		t.Run(partner, func(t *testing.T) {
			t.Parallel()

			// A seed doesn't fix the scheduler, so go on until one has used both features.
			const spareSeeds = 20
			seeds, hasMet := 3**aimedSeeds, false
			for n := uint64(0); (n < seeds || !hasMet) && !t.Failed(); n++ {
				require.Less(t, n, seeds+spareSeeds, "no callback has committed beside this feature")

				used := playInChild(t, *firstSeed+n, common+aim+" "+partner)
				hasMet = hasMet || slices.Contains(used, partner) && slices.Contains(used, "final-failure=on")
			}
		})
	}
}

// callbackKind says what an event's callback does after its work.
type callbackKind uint8

const (
	noCallback callbackKind = iota
	succeeds
	isUnavailableOnce
	alwaysFails
)

var errCallback = errors.New("the callback has failed")

func (r *run) callbackOf(subject string) callbackKind {
	if !r.has(finalFailure) {
		return noCallback
	}
	return pick(dice(r.seed, "callback", subject), []callbackKind{noCallback, succeeds, succeeds, succeeds, isUnavailableOnce, alwaysFails})
}

// registerCallback includes healthy events, so that the rules notice a callback that runs because of a fault.
func (in *instance) registerCallback(ctx context.Context, e *event, row effect) error {
	if in.callbackOf(row.subject) == noCallback {
		return nil
	}
	return idempotency.OnFinalFailure(ctx, func(ctx context.Context, cause error) error { return in.callBack(ctx, *e, row, cause) })
}

// callBack does the handler's work under a new run number, apart from the call, which a callback can't make.
func (in *instance) callBack(ctx context.Context, e event, row effect, cause error) error {
	e.payment = ""
	row.failedRun = row.run
	row.run = strconv.FormatInt(in.handlerRuns.Add(1), 10)
	isFirst := !in.saw(calledBack, row.subject)
	in.add(entry{actor: in.name, kind: started, subject: row.subject, detail: row.run, transaction: row.run})
	in.add(entry{actor: in.name, kind: calledBack, subject: row.subject, detail: row.run, err: cause})

	err := in.work(ctx, &e, row)
	switch callback := in.callbackOf(row.subject); {
	case err != nil:
	case callback == alwaysFails:
		err = errCallback
	case callback == isUnavailableOnce && isFirst:
		err = idempotency.Unavailable(errCallback)
	default:
		return nil
	}

	in.add(entry{actor: in.name, kind: spoilt, subject: row.subject, detail: row.run, err: err})
	return err
}

// reportsCallback reports whether result announces a callback's commit. Its error is then the very cause that the callback received.
// The rules check this against the committed rows.
func (in *instance) reportsCallback(subject string, result idempotency.Result) bool {
	if result.Outcome != idempotency.Failed || result.IsParked {
		return false
	}
	return slices.ContainsFunc(in.find(calledBack, subject), func(e entry) bool { return e.actor == in.name && errors.Is(e.err, result.Err) })
}

// resendClosedEvents sends duplicates after the repair, when only their claims keep the handler from succeeding.
func (r *run) resendClosedEvents() {
	s := r.look()
	for _, e := range r.events {
		for _, handler := range r.handlers {
			if c := s.courses[handler+"/"+e.id]; c.isClosed() {
				r.use(finalFailure)
				r.note("run", "closed event is sent again", c.subject, "")
				r.broker.send(handler, e.message(original))
			}
		}
	}
}

func (c *course) isClosed() bool { return c.isDone() && c.effects[0].failedRun != "" }

// hasFailedForGood reports whether a closed event's own flaw justifies its callback. Unlike [course.mayFail], it accepts no conflict,
// uncertain call or half-done event.
func (c *course) hasFailedForGood() bool {
	if !c.saw(shown, c.subject) || c.flaw == unavailable || c.flaw == earlyCommits || c.effects[0].payload != original {
		return false
	}

	return (c.flaw == permanentErrors || c.has(parks)) && c.hasUsedItsRetries()
}

// knewItsPayment reports whether the run that failed for good had the response to its call, if it made one.
func (c *course) knewItsPayment() bool {
	return c.payment == "" || slices.ContainsFunc(c.find(gotAnswer, c.subject), func(e entry) bool { return e.detail == c.effects[0].failedRun })
}

// hasMissedItsCallback reports whether a final failure was left to a person without any attempt to run the callback.
func (c *course) hasMissedItsCallback() bool {
	isFinal := c.flaw == permanentErrors || c.flaw == badEvents && c.has(parks)
	if !isFinal || c.callbackOf(c.subject) == noCallback || c.saw(calledBack, c.subject) || c.hasFailedDuringCut() {
		return false
	}
	return slices.ContainsFunc(slices.Concat(c.find(stuck, c.subject), c.find(deadLetter, c.subject)), func(e entry) bool { return e.blames(errFlaw) })
}
