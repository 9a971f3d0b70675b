package incidents

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
)

// scrape is a real answer of the service, which Prometheus gets in each simulated minute of a period.
type scrape struct {
	takenAt       time.Time
	from, minutes int
	values        map[string]float64
	// isGradual lets the counters rise evenly from the scrape before.
	isGradual bool
}

// sums has the expected sum of all series that contain each text.
type sums map[string]float64

// present stands for any sum above 0.
const present = -1

var idle = sums{"parked_events": 0, "parking_full": 0, "outbox_messages": 0, "set_aside_messages": 0, "oldest_waiting": 0}

// and returns the sums of both, preferring those of others.
func (s sums) and(others sums) sums {
	all := maps.Clone(s)
	maps.Copy(all, others)
	return all
}

// pass waits for a scrape with the sums, because the metrics have a cache. Then it lets simulated minutes pass in that state.
func (s *shop) pass(minutes int, want sums) {
	s.t.Helper()
	if s.isSilent {
		s.scrapes = append(s.scrapes, scrape{takenAt: time.Now(), from: s.minutes(), minutes: minutes})
		return
	}

	want = sums{"store_up": 1}.and(want)
	values := make(map[string]float64)
	await.Value(s.t, want, func() sums {
		clear(values)
		for line := range strings.SplitSeq(s.get("/metrics"), "\n") {
			if space := strings.LastIndex(line, " "); strings.HasPrefix(line, "idempotency_") {
				values[line[:space]] = must(strconv.ParseFloat(line[space+1:], 64))
			}
		}
		got := make(sums)
		for text := range want {
			got[text] = 0
			for series, value := range values {
				if strings.Contains(series, text) {
					got[text] += value
				}
			}
			if want[text] == present && got[text] > 0 {
				got[text] = present
			}
		}
		return got
	})
	s.scrapes = append(s.scrapes, scrape{takenAt: time.Now(), from: s.minutes(), minutes: minutes, values: values})
}

// age moves the times in the database back, so that the page and the command see the simulated minutes pass too.
func (s *shop) age(minutes int) {
	if s.hasNoDatabase {
		return
	}
	s.exec(fmt.Sprintf(`update idempotency_claim set claimed_at = claimed_at - interval '%[1]d minutes';
		update idempotency_change set changed_at = changed_at - interval '%[1]d minutes' where action = 'final-failure';
		update idempotency_outbox set created_at = created_at - interval '%[1]d minutes';
		update idempotency_parked set parked_at = parked_at - %[1]d * 60e6`, minutes))

	// A trigger is named after the time of its pause, so it has to be made again.
	if s.count("pg_trigger where tgname like 'idempotency_pause%'") > 0 {
		s.exec("drop function idempotency_pause() cascade")
		s.run("pause", labels)
	}
}

func (s *shop) minutes() (sum int) {
	for _, scrape := range s.scrapes {
		sum += scrape.minutes
	}
	return sum
}

// requireAlerts checks which of the shipped alerts have fired in the last simulated minutes.
func (s *shop) requireAlerts(minutes int, names ...string) {
	s.t.Helper()
	var alerts []string
	for _, name := range names {
		alerts = append(alerts, fmt.Sprintf(`{alertname=%q}`, name))
	}
	s.requireSeries(fmt.Sprintf(`max by (alertname) (max_over_time(ALERTS{alertstate="firing"}[%ds]))`, minutes*60-1), 1, alerts)
}

// requireQuiet checks that IdempotencyQuiet has fired in each of the last simulated minutes for the subscribers, and in none for others.
func (s *shop) requireQuiet(minutes int, subscriberIDs ...string) {
	s.t.Helper()
	var alerts []string
	for _, id := range subscriberIDs {
		alerts = append(alerts, fmt.Sprintf(`{severity="warning", subscriber=%q}`, id))
	}
	const query = `max by (severity, subscriber) (count_over_time(ALERTS{alertname="IdempotencyQuiet", alertstate="firing"}[%ds]))`
	s.requireSeries(fmt.Sprintf(query, minutes*60-1), minutes, alerts)
}

// requireSeries lets promtool run the shipped rules, and checks the result of a query in the last simulated minute.
func (s *shop) requireSeries(query string, value int, labelSets []string) {
	s.t.Helper()
	type object = map[string]any
	var series, samples []object
	for name, values := range s.series() {
		series = append(series, object{"series": name, "values": values})
	}
	for _, set := range labelSets {
		samples = append(samples, object{"labels": set, "value": value})
	}
	test := object{"rule_files": []string{must(filepath.Abs("../../metrics/alerts.yml"))}, "tests": []object{{
		"interval": "1m", "input_series": series, "promql_expr_test": []object{{
			"expr": query, "eval_time": fmt.Sprint(s.minutes()-1, "m"), "exp_samples": samples,
		}},
	}}}
	file := filepath.Join(s.t.TempDir(), "test.json")
	require.NoError(s.t, os.WriteFile(file, must(json.Marshal(test)), 0o600))
	commandtest.Command{Program: "promtool"}.Succeeds(s.t, "", "test", "rules", file)
}

// series returns all scrapes in the notation of promtool.
func (s *shop) series() map[string]string {
	series := make(map[string]string)
	for _, scrape := range s.scrapes {
		for name := range scrape.values {
			series[name] = ""
		}
	}
	for name := range series {
		for i, scrape := range s.scrapes {
			value, exists := scrape.values[name]
			if strings.Contains(name, "_timestamp_seconds") {
				value = s.simulated(value)
			}
			switch {
			case !exists:
				series[name] += " stale" + strings.Repeat(" _", scrape.minutes-1)
			case scrape.isGradual && strings.Contains(name, "_total"):
				step := (value - s.scrapes[i-1].values[name]) / float64(scrape.minutes)
				series[name] += fmt.Sprintf(" %f+%fx%d %f", s.scrapes[i-1].values[name]+step, step, scrape.minutes-2, value)
			default:
				series[name] += fmt.Sprintf(" %fx%d", value, scrape.minutes-1)
			}
		}
	}
	return series
}

// simulated moves a real time to the second before the next scrape, so that no age depends on the speed of the machine.
// A time that a drill has moved back by days keeps its age.
func (s *shop) simulated(timestamp float64) float64 {
	if age := float64(s.scrapes[0].takenAt.Unix()) - timestamp; age > 24*60*60 {
		return -age
	}
	for _, scrape := range s.scrapes {
		if timestamp*1e6 <= float64(scrape.takenAt.UnixMicro()) {
			return float64(scrape.from*60 - 1)
		}
	}
	return timestamp
}

// requireCalm checks that the alerts end, and that the page and the command ask for nothing.
func (s *shop) requireCalm() {
	s.t.Helper()
	s.pass(20, idle)
	s.requireAlerts(20)
	s.requireNothingOpen()
}

// requireNothingOpen checks the headlines. Only the command has kept the one that scripts may match.
func (s *shop) requireNothingOpen() {
	s.t.Helper()
	require.Regexp(s.t, "^Nothing here needs you\n", s.run("status"))
	require.Contains(s.t, s.readInTime(s.overview), "<h1>No failed or parked events</h1>")
}
