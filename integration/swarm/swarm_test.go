package swarm

import (
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

var (
	simulatedSeeds = flag.Uint64("simulated", fixedSeeds(), "the number of seeds on SQLite")
	serverSeeds    = flag.Uint64("servers", 0, "the number of seeds on real servers")
	firstSeed      = flag.Uint64("seed", 1, "the first seed, or 0 for a new one")
	wanted         = flag.String("with", "", "values that replace those of features, as in 'parking= call=plain|find'")
	reportsPairs   = flag.Bool("pairs", true, "log the pairs of features that have not met")
	singleSeed     = flag.Uint64("replay", 0, "a single seed to run in this process")
	failures       = flag.String("failures", filepath.Join(os.TempDir(), "swarm-failures"), "the folder that keeps the report and the history of each failed seed")
	historyFile    = flag.String("history", "", "the file for the history of -replay")
	// A goroutine that waits for a mutex stops the simulated clock, so only the real one can end such a run.
	seedTimeout = flag.Duration("seed-timeout", 10*time.Minute, "the real time after which a seed fails without a verdict")
	// Runs on real servers mostly wait, but share the connections of the servers.
	serverRuns = flag.Int("at-once", 12, "how many seeds run on real servers at once")
)

// fixedSeeds returns few seeds, so that a plain "go test" is quick. The Makefile asks for more.
func fixedSeeds() uint64 {
	if build, ok := debug.ReadBuildInfo(); ok && slices.Contains(build.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		return 10
	}
	return 25
}

// verdict matches the last line of a run that has passed all rules.
var verdict = regexp.MustCompile(`(?m)^all rules hold; used: (.*)$`)

func TestSwarm(t *testing.T) {
	if *singleSeed != 0 {
		playHere(t, *singleSeed)
		return
	}
	first := *firstSeed
	if first == 0 {
		first = 1 + rand.Uint64N(1e9)
	}
	t.Logf("the first seed is %d", first)
	var met pairs
	var lots []string
	for _, lot := range []struct {
		name, wanted string
		seeds        uint64
	}{
		{"Simulated", "store=sqlite " + *wanted, *simulatedSeeds},
		{"Servers", "store=pgx|sql|mariadb " + *wanted, *serverSeeds},
	} {
		if lot.seeds > 0 {
			lots = append(lots, lot.wanted)
			t.Run(lot.name, func(t *testing.T) {
				playAll(t, first, lot.seeds, lot.wanted, &met)
				logStores(t, first, lot.seeds, lot.wanted)
				met.checkRepairs(t, first, lot.seeds, lot.wanted)
			})
		}
	}
	if *reportsPairs {
		met.report(t, lots)
	}
}

// In this seed, SQLite is so busy that deleting a half-done event's claim outlasts the ack deadline.
func TestSlowWithdrawal(t *testing.T) {
	require.Contains(t, playInChild(t, 555157326, "store=sqlite final-failure= statement-rollback= run-first= broker-refusals= "+noCarelessness), "early-commits=on")
}

// playAll gives each seed a process, so that a panic, a leak or a hang belongs to one seed.
func playAll(t *testing.T, first, seeds uint64, wanted string, met *pairs) {
	t.Helper()
	s, err := draw(first, wanted)
	require.NoError(t, err)
	atOnce := runtime.GOMAXPROCS(0)
	if s.hasRealClock() {
		atOnce = *serverRuns
	}
	failFast := flag.Lookup("test.failfast").Value.String() == "true"
	slots := make(chan struct{}, atOnce)
	var running sync.WaitGroup
	defer running.Wait()
	for seed := first; seed < first+seeds && (!failFast || !t.Failed()); seed++ {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			met.add(playInChild(t, seed, wanted))
		})
	}
}

// logStores logs how many seeds have drawn each store.
func logStores(t *testing.T, first, seeds uint64, wanted string) {
	t.Helper()
	drawn := map[string]int{}
	for seed := first; seed < first+seeds; seed++ {
		drawn[must(draw(seed, wanted))[store]]++
	}
	t.Log("seeds of each store:", drawn)
}

// playInChild returns the features that a seed has used. If the seed fails, its report and its whole history stay in a file, because
// the failure may never recur.
func playInChild(t *testing.T, seed uint64, wanted string) (used []string) {
	t.Helper()
	s := must(draw(seed, wanted))
	check(os.MkdirAll(*failures, 0o750))
	file := must(os.CreateTemp(*failures, fmt.Sprintf("seed-%d-*.txt", seed)))
	check(file.Close())
	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestSwarm$", "-test.timeout="+seedTimeout.String(),
		"-test.gocoverdir="+flag.Lookup("test.gocoverdir").Value.String(), "-with="+wanted, "-history="+file.Name(), "-replay", strconv.FormatUint(seed, 10))
	child.Env = append(os.Environ(), "GOGC=400")
	command := fmt.Sprintf("go test -tags brokers ./integration/swarm -replay %d -with '%s'", seed, wanted)
	if !s.hasRealClock() {
		child.Env, command = append(child.Env, "GOMAXPROCS=1"), "GOMAXPROCS=1 "+command
	}
	output, err := child.CombinedOutput()
	if found := verdict.FindSubmatch(output); err == nil && found != nil {
		check(os.Remove(file.Name()))
		return strings.Fields(string(found[1]))
	}
	report := fmt.Sprintf("seed %d did not pass (%v)\nset-up: %s\nreplay: %s\nhistory: %s\n%s", seed, err, strings.Join(s.words(), " "), command, file.Name(), output)
	check(os.WriteFile(file.Name(), append([]byte(report+"\n"), must(os.ReadFile(file.Name()))...), 0o600))
	t.Error(report)
	return nil
}

// historyOutput returns where a run writes all that happens.
func historyOutput(t *testing.T) io.Writer {
	t.Helper()
	switch {
	case *historyFile != "":
		file := must(os.Create(*historyFile))
		t.Cleanup(func() { check(file.Close()) })
		return file
	case testing.Verbose():
		return os.Stdout
	}
	return io.Discard
}

func playHere(t *testing.T, seed uint64) {
	t.Helper()
	s, err := draw(seed, *wanted)
	require.NoError(t, err)
	t.Log("set-up:", s.words())
	if s.hasRealClock() {
		play(t, seed, s)
	} else {
		synctest.Test(t, func(t *testing.T) { play(t, seed, s) })
	}
}

// pairs has the features that were on together.
type pairs struct {
	mu  sync.Mutex
	all map[[2]string]int
}

func (p *pairs) add(words []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all == nil {
		p.all = map[[2]string]int{}
	}
	for i, first := range words {
		for _, second := range words[i+1:] {
			p.all[[2]string{first, second}]++
		}
	}
}

// checkRepairs fails if many seeds have drawn a repair, but it has never had its effect. The rules for it would then prove nothing.
func (p *pairs) checkRepairs(t *testing.T, first, seeds uint64, wanted string) {
	t.Helper()
	for pair, many := range map[[2]string]int{
		{"store=sqlite", "pause=on"}: 5, {"server=kafka", "pause=on"}: 5, {"server=rabbitmq", "pause=on"}: 5, {"parking=ordered", "discard-key=on"}: 12,
		{"final-failure=on", "permanent-errors=on"}: 30, {"parking=ordered", "run-first=on"}: 12,
		{"store=pgx", "replay=on"}: 12, {"store=sql", "replay=on"}: 12,
	} {
		drawn := 0
		for seed := first; seed < first+seeds; seed++ {
			if words := must(draw(seed, wanted)).words(); slices.Contains(words, pair[0]) && slices.Contains(words, pair[1]) {
				drawn++
			}
		}
		if drawn >= many {
			t.Logf("%d seeds have drawn %s, and %d have used both so far", drawn, pair, p.all[pair])
			require.Positive(t, p.all[pair])
		}
	}
}

// report logs the pairs that seeds can draw, but that no run has really used.
func (p *pairs) report(t *testing.T, lots []string) {
	t.Helper()
	var allowed pairs
	for _, wanted := range lots {
		// Even the rarest pair is in one of 300 set-ups.
		for seed := range uint64(5000) {
			s, err := draw(seed, wanted)
			require.NoError(t, err)
			allowed.add(s.words())
		}
	}
	var missing []string
	for pair := range maps.Keys(allowed.all) {
		if p.all[pair] == 0 {
			missing = append(missing, fmt.Sprintf("\n%s with %s", pair[0], pair[1]))
		}
	}
	slices.Sort(missing)
	t.Logf("%d of %d allowed pairs have not met in a run that used both%s", len(missing), len(allowed.all), strings.Join(missing, ""))
}
