package swarm

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/replay"
)

// This file follows the replay command. A replayed event gets the number of its first run, with a suffix that the checker removes from
// rows but not from messages or callbacks. So the usual rules expect the rows of the first run, and no output of a later one.

const (
	replayedHandler = "ship"
	replaySuffix    = "r"
)

var replayedTables = []string{"effect", "notice", "last_step"}

// archive is a broker that also keeps the messages of the replayed handler.
type archive struct {
	broker
	records
}

func (a *archive) unacked() []string { return a.broker.unacked() }

func (a *archive) send(handler string, msg *message.Message) {
	if handler == replayedHandler {
		a.append(handler, msg.Copy())
	}
	a.broker.send(handler, msg)
}

// prepareReplays gives event IDs only to the replayed handler's rows, since the other handler shares its tables.
func (r *run) prepareReplays() {
	r.archive = &archive{broker: r.broker}
	r.broker = r.archive
	for _, table := range replayedTables {
		check(r.person.exec(r.t.Context(),
			"alter table "+table+" add event_id text generated always as (substring(subject from '^"+replayedHandler+"/(.*)')) stored"))
	}
}

// replay starts a replay, and continues it or puts it back until it has ended. The first commands may be interrupted, and meet faults.
func (p *person) replay(*feature) {
	const exposedCommands, maxCommands = 3, 15
	claims := p.query("select to_json(claimed_at) #>> '{}' from idempotency_claim " +
		"where subscriber_id = '" + replayedHandler + "' and topic not like '(discarded)%' and claimed_at > " + p.ago(time.Hour) + " order by claimed_at")
	if len(claims) == 0 {
		return
	}

	began := time.Now()
	plan := p.replayPlan(claims[p.below(replays, 1+p.below(replays, len(claims)))][0])
	isUnfinished := func() bool {
		return len(p.query("select 1 from idempotency_claim where subscriber_id = '"+pause.ReplayPrefix+replayedHandler+"'")) > 0
	}
	for n := 0; ; n++ {
		args := plan
		if isUnfinished() {
			args = [][]string{plan, nil, {"--put-back"}}[p.below(replays, 3)]
		}

		isExposed := n < exposedCommands
		err := p.runReplay(slices.Concat(args, p.correctedPayloads()), isExposed)
		if !isUnfinished() && (err == nil || !isExposed) {
			break
		}
		if n == maxCommands {
			p.breakRule(comesToRest, fmt.Sprint("the replay can be neither finished nor put back: ", err))
			break
		}
		<-time.After(p.unit)
	}

	p.addSpan(entry{actor: p.name, kind: paused, detail: replayedHandler}, began, 0)
	if len(p.query("select 1 from idempotency_change where action = 'replay'")) > 0 {
		p.use(replays)
	}
}

func (p *person) replayPlan(since string) []string {
	args := []string{"--since", since, "--unchecked", "scratch"}
	for _, table := range replayedTables {
		args = append(args, "--table", table)
	}
	if p.has(hotRows) {
		const undo = "update total set n = n - (select count(*) from removed_effect where ascii(right(event_id, 1)) % 3 = id)"
		args = append(args, "--undo-sql", p.file(undo))
	}
	// A row that was written in a savepoint looks like other code's.
	if p.has(savepoints) || p.has(statementRollback) {
		args = append(args, "--discard-changes")
	}
	if p.below(replays, 4) == 0 {
		args = append(args, "--others-keep-running")
	}
	return args
}

func (p *person) correctedPayloads() (args []string) {
	for _, e := range p.all(corrected) {
		if id, isReplayed := strings.CutPrefix(e.subject, replayedHandler+"/"); isReplayed && !wasUnnamed(id) {
			args = append(args, "--payload", id+"="+p.file(e.detail))
		}
	}
	return args
}

func (r *run) file(content string) string {
	path := filepath.Join(r.t.TempDir(), "file")
	check(os.WriteFile(path, []byte(content), 0o600))
	return path
}

// runReplay runs the command in a new process of the service. It may refuse, because the service goes on meanwhile.
func (r *run) runReplay(args []string, isExposed bool) error {
	in := &instance{process: r.newProcess(fmt.Sprint("r", r.instanceCount.Add(1)), max(r.number(smallPool, 8), 2)), isReplay: true}
	defer in.close()
	ctx, cancel := context.WithCancel(in.alive)
	defer cancel()

	in.idem = must(idempotency.New(in.store, in.options()...))
	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))
	in.install(router)
	forward, shutDown := in.openPublishers(ctx, router)
	in.addMiddleware(router)
	in.addStock(router)
	for _, handler := range r.allHandlers {
		in.addHandler(router, handler)
	}
	forward()

	out := &replayOutput{instance: in, interrupt: []func(){cancel, in.kill, in.kill}[r.below(replays, 3)]}
	if isExposed {
		steps := []string{"Pausing", "Undoing", "Replaying", "Replaying", "Replaying", "Putting back", "Resumed"}
		out.interruptedStep = steps[r.below(replays, len(steps))]
		// Few commands would get as far as the undo if faults struck them all from the start.
		in.isExposed.Store(r.below(replays, 4) == 0)
	}

	began := time.Now()
	err := replay.Run(ctx, router, append([]string{replayedHandler, "--yes"}, args...), nil, out, replay.WithHistory(in.readArchive))
	in.addSpan(entry{actor: in.name, kind: "ran replay", detail: strings.Join(args, " "), err: err}, began, 0)
	cancel()
	check(shutDown())
	return err
}

// replayOutput adds what the command prints to the history, and interrupts the command soon after it has announced a step.
type replayOutput struct {
	*instance
	interruptedStep string
	interrupt       func()
}

func (o *replayOutput) Write(text []byte) (int, error) {
	line := strings.TrimSpace(string(text))
	o.note(o.name, "prints", o.name, line)
	if o.interruptedStep == "" {
		return len(text), nil
	}

	if strings.HasPrefix(line, "Undoing") || strings.HasPrefix(line, "Continuing") || strings.HasPrefix(line, "Putting back") {
		o.isExposed.Store(true)
	}
	if strings.HasPrefix(line, o.interruptedStep) {
		time.AfterFunc(o.upTo(replays, o.unit/3), o.interrupt)
	}
	return len(text), nil
}

// readArchive is the replay's history. Its first call comes between the pause and the undo, so it also saves the numbers of the first runs.
func (in *instance) readArchive(ctx context.Context, _ string) iter.Seq2[*message.Message, error] {
	for _, row := range in.person.query("select subject, run from effect") {
		in.firstRuns.LoadOrStore(row[0], row[1])
	}

	return func(yield func(*message.Message, error) bool) {
		for _, record := range in.archive.from(0) {
			msg := record.msg.Copy()
			msg.SetContext(ctx)
			if !yield(msg, nil) {
				return
			}
		}
	}
}

// handleAgain is the fixed handler, which does all the work of [instance.handleAll] without showing flaws.
func (in *instance) handleAgain(handler string, msgs []*message.Message) (produced []*message.Message, err error) {
	for _, msg := range msgs {
		ctx, subject := msg.Context(), handler+"/"+msg.UUID
		firstRun, hasRun := in.firstRuns.Load(subject)
		if !hasRun {
			in.breakRule("A replay runs only events that have taken effect", subject, subject)
			return nil, errors.New("the event has no first run")
		}

		e := in.eventOf(subject)
		row := effect{subject: subject, run: fmt.Sprint(firstRun, replaySuffix), payload: string(msg.Payload), line: handler + "/" + e.key}
		in.note(in.name, startedAgain, subject, row.run)
		if err = in.work(ctx, e, row); err == nil && e.hasSlip() {
			err = in.finishEvent(ctx, row)
		}
		if err != nil {
			return nil, err
		}
		produced = append(produced, in.messages(ctx, e, row, returned)...)
	}
	return produced, in.notifyCarelessly(handler, msgs)
}

// alone keeps actions apart that one person wouldn't combine. A replay ends its handler's pause, and leaves out an event that's skipped.
func (p *person) alone(do func(*feature)) func(*feature) {
	return func(f *feature) {
		if f != skip && f != pauses && f != replays || !p.has(replays) {
			do(f)
			return
		}

		p.busy.Lock()
		defer p.busy.Unlock()
		do(f)
	}
}
