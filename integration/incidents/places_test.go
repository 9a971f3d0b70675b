package incidents

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// incident is a row of [incidents].
type incident struct {
	// release is the version that runs beforehand, which is [good] by default.
	release release
	begin   func(*shop)
	// isSlow is true if the service needs up to a real minute to notice.
	isSlow bool

	// Once the service reports the metrics, that many simulated minutes pass. Some incidents let them pass in begin.
	metrics sums
	minutes int

	// alerts has the names of all that are firing by then, without "Idempotency".
	alerts string
	// problems has the counts in status --json. Both headlines must show their total, unless headline is set.
	problems counts
	headline headline
	// log is part of a line that names the cause.
	log string

	// A place may be silent only if the row says why it can't know, or if nothing is wrong.
	alertsCannotKnow, statusCannotKnow, logCannotKnow string
	isHealthy                                         bool

	// repair ends the incident, and checks that each event has had its effects once.
	repair func(*shop)
}

// counts has the number of problems of each kind.
type counts map[string]int

// headline has the beginnings of the first line of status, and of the web UI's heading.
type headline struct{ status, page string }

var (
	nothingOpen = headline{status: "Nothing here needs you", page: "No failed or parked events"}
	incomplete  = headline{status: "This page is incomplete", page: "This page is incomplete"}
	wentQuiet   = headline{status: "2 things need you", page: "2 handlers went quiet"}
	// The command can't start without its database, so it prints an error and no JSON.
	unreachable = headline{status: "idempotency: ", page: "The database is unreachable"}
)

func willBeRetried(events int) headline {
	text := fmt.Sprint(events, " parked event")
	return headline{status: text, page: text}
}

func (c counts) headline() headline {
	total := 0
	for _, count := range c {
		total += count
	}

	switch total {
	case 0:
		return nothingOpen
	case 1:
		return headline{status: "1 thing needs you", page: "1 problem needs attention"}
	default:
		return headline{status: fmt.Sprint(total, " things need you"), page: fmt.Sprint(total, " problems need attention")}
	}
}

func (in incident) alertNames() (names []string) {
	for name := range strings.FieldsSeq(in.alerts) {
		names = append(names, "Idempotency"+name)
	}
	return names
}

// shippedAlerts returns the severity of each alert.
func shippedAlerts() map[string]string {
	severities := make(map[string]string)
	rules := string(must(os.ReadFile("../../metrics/alerts.yml")))
	for _, match := range regexp.MustCompile(`(?s)- alert: (\w+).*?severity: (\w+)`).FindAllStringSubmatch(rules, -1) {
		severities[match[1]] = match[2]
	}
	return severities
}

func (in incident) run(s *shop) {
	require.Equal(s.t, in.isHealthy || in.alertsCannotKnow != "", in.alerts == "", "the row's alerts")
	require.Equal(s.t, in.isHealthy || in.logCannotKnow != "", in.log == "", "the row's log")
	isCalm := len(in.problems) == 0 && in.headline != incomplete && in.headline != unreachable
	require.Equal(s.t, in.isHealthy || in.statusCannotKnow != "", isCalm, "the row's problems")

	start := s.minutes()
	in.begin(s)
	if in.log != "" {
		s.log.Await(s.t, in.log)
	}
	if in.minutes > 0 {
		in.passMinutes(s)
		s.age(in.minutes)
	}

	if in.isHealthy {
		s.requireAlerts(s.minutes() - start)
		require.Empty(s.t, append(s.log.With("in a row"), s.log.With("outbox cannot")...))
	} else {
		s.requireAlerts(1, in.alertNames()...)
	}
	in.checkOverview(s)

	if in.repair != nil {
		in.repair(s)
	}
}

// passMinutes first waits until no message is just passing through, since it would seem to be stuck for all that time.
func (in incident) passMinutes(s *shop) {
	want := sums{}
	if !strings.Contains(in.alerts, "Outbox") && !s.hasNoDatabase {
		s.awaitCount("idempotency_outbox", 0)
		want["outbox_messages"] = 0
	}
	if !strings.Contains(in.alerts, "Waiting") && !s.hasNoDatabase {
		want["oldest_waiting"] = 0
	}
	s.pass(in.minutes, want.and(in.metrics))
}

// checkOverview checks the three places that read the database.
func (in incident) checkOverview(s *shop) {
	want := cmp.Or(in.headline, in.problems.headline())

	text := s.readInTime(func() string {
		out, _ := s.command.Run(s.t, "", "status")
		return out
	})
	s.t.Logf("$ idempotency status\n%s", text)
	require.Regexp(s.t, "^"+want.status, text)
	requireClean(s.t, text)

	page := s.readInTime(s.overview)
	require.Regexp(s.t, "^"+want.page, find(s.t, `<h1>(.*)</h1>`, page))
	if want != incomplete {
		require.Equal(s.t, len(in.problems) > 0 || want == unreachable, strings.Contains(page, `class="card open"`), "the attention mark")
	}

	var err error
	asJSON := s.readInTime(func() (out string) {
		out, err = s.command.Run(s.t, "", "status", "--json")
		return out
	})
	if want == unreachable {
		require.Error(s.t, err)
		require.Contains(s.t, text, in.log)
		require.Equal(s.t, 1, strings.Count(page, in.log), "the cause on the page")
		return
	}

	var status struct {
		IsIncomplete bool
		Problems     []struct {
			Kind  string
			Count int
		}
	}
	require.NoError(s.t, json.NewDecoder(strings.NewReader(asJSON)).Decode(&status))
	got := make(counts)
	for _, problem := range status.Problems {
		got[problem.Kind] += problem.Count
	}
	require.Equal(s.t, fmt.Sprint(in.problems), fmt.Sprint(got))
	require.Equal(s.t, want == incomplete, status.IsIncomplete)
}

// readInTime reads an overview until the machine is fast enough for its timeouts.
func (s *shop) readInTime(read func() string) (text string) {
	await.True(s.t, func() bool {
		text = read()
		return !strings.Contains(text, "the database took longer") && !strings.Contains(text, "didn't respond within")
	})
	return text
}

// requireClean checks for blemishes that any line of output can have.
func requireClean(t require.TestingT, text string) {
	require.Empty(t, regexp.MustCompile(`.*(err(or)?="?<nil>|idempotency: idempotency:).*`).FindAllString(text, -1))
}
