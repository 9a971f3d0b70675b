package repairtest

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/operator"
)

// traffic returns the ages of events that came at an interval, between two ages in minutes.
func traffic(from, to int, interval time.Duration) (ages []time.Duration) {
	for age := time.Duration(to) * time.Minute; age <= time.Duration(from)*time.Minute; age += interval {
		ages = append(ages, age)
	}
	return ages
}

// timeAgo returns a time as the database's literal.
func (s *service) timeAgo(age time.Duration) string {
	layout := "2006-01-02T15:04:05.000Z"
	if s.Is("MySQL") {
		layout = "2006-01-02 15:04:05.000"
	}
	return time.Now().UTC().Add(-age).Format(layout)
}

func (s *service) claimAt(subscriberID string, ages []time.Duration) {
	rows := make([]string, len(ages))
	for i, age := range ages {
		rows[i] = fmt.Sprintf("('%s', '%d', 'orders', '%s')", subscriberID, i, s.timeAgo(age))
	}
	s.Exec(s.t, "insert into idempotency_claim (subscriber_id, event_id, topic, claimed_at) values "+strings.Join(rows, ","))
}

func (s *service) quiet() (subscriberIDs []string) {
	var status struct {
		FlowError   string
		Subscribers []struct {
			SubscriberID string
			IsQuiet      bool
		}
	}
	require.NoError(s.t, json.Unmarshal([]byte(s.run("status", "--json")), &status))
	require.Empty(s.t, status.FlowError)
	for _, sub := range status.Subscribers {
		if sub.IsQuiet {
			subscriberIDs = append(subscriberIDs, sub.SubscriberID)
		}
	}
	return subscriberIDs
}

func quietHandlers(t *testing.T, d dbtest.Driver) {
	const often, day = 15 * time.Second, 24 * 60
	s := newService(t, d)
	marked := map[string][]time.Duration{
		"stalled":  traffic(71, 11, often),
		"outage":   traffic(23*60, 22*60, often),
		"deployed": slices.Concat(traffic(120, 65, often), traffic(57, 37, often), traffic(36, 32, 2*time.Minute)),
	}
	for id, ages := range marked {
		s.claimAt(id, ages)
	}
	for id, ages := range map[string][]time.Duration{
		"running": traffic(70, 2, often),
		"removed": traffic(day+90, day+10, often),
		"rare":    traffic(200, 30, time.Minute),
		"burst":   traffic(31, 30, 200*time.Millisecond),
		"nightly": slices.Concat(traffic(day+75, day+30, often), traffic(75, 30, often)),
	} {
		s.claimAt(id, ages)
	}
	want := []string{"deployed", "outage", "stalled"}

	require.Equal(t, want, s.quiet())
	s.requireShown("", "22 hours ago", "look for broker errors in its log", "The last event was processed")
	require.Regexp(t, `(?s)^3 things need you\n.*outage was busy and went quiet 22 hours ago`, s.run("status"))
	_, page := s.page("", nil)
	require.Contains(t, page, "<h1>3 handlers went quiet</h1>")
	require.Equal(t, len(want), strings.Count(page, ">quiet</small>"))

	s.run("skip", "--yes", "outage", "placed/1")
	require.Equal(t, want, s.quiet(), "the claim of a skipped event is not a sign of life")

	s.view = struct{ operator.Store }{s.view}
	require.Equal(t, []string{"deployed", "stalled"}, s.quiet(), "a custom store knows only its newest claim")
}

// A script that watches the first line of status mustn't fail every night or weekend.
func habituallyQuietHandlers(t *testing.T, d dbtest.Driver) {
	const often, day = 15 * time.Second, 24 * 60
	s := newService(t, d)
	today, older := traffic(91, 30, often), traffic(8*day, 8*day, often)
	around := func(age int) []time.Duration { return traffic(age+20, age-20, time.Minute) }
	s.claimAt("night", slices.Concat(today, around(day+60)))
	s.claimAt("weekend", slices.Concat(today, around(day), older))
	require.Regexp(t, `(?s)^Nothing here needs you\n.*night was busy.*weekend was busy`, s.run("status"))

	s.claimAt("always", slices.Concat(today, around(day), around(7*day)))
	s.claimAt("young", slices.Concat(today, around(day)))
	require.Equal(t, map[string]int{"quiet always": 1, "quiet young": 1}, s.problems())
}

// problems returns the counts in status --json by kind and name.
func (s *service) problems() map[string]int {
	var status struct {
		FlowError string
		Problems  []struct {
			Kind, Name string
			Count      int
		}
	}
	require.NoError(s.t, json.Unmarshal([]byte(s.run("status", "--json")), &status))
	require.Empty(s.t, status.FlowError)

	counts := make(map[string]int)
	for _, problem := range status.Problems {
		counts[problem.Kind+" "+problem.Name] = problem.Count
	}
	return counts
}

// failAt is [service.claimAt] for traffic in which some events have failed for good.
func (s *service) failAt(subscriberID string, ages []time.Duration, hasFailed func(i int) bool) {
	s.claimAt(subscriberID, ages)

	var rows []string
	for i, age := range ages {
		if hasFailed(i) {
			rows = append(rows, fmt.Sprintf("('%d', '%[2]s', '%[2]s', '%s', 'OnFinalFailure', 'final-failure', 'declined')", i, subscriberID, s.timeAgo(age)))
		}
	}
	s.Exec(s.t, "insert into idempotency_change (event_id, id, subscriber_id, changed_at, changed_by, action, position) values "+strings.Join(rows, ","))
}

func floodsAreToldFromDeclines(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	all := func(int) bool { return true }
	oneIn := func(n int) func(int) bool { return func(i int) bool { return i%n == 0 } }

	s.failAt("steady", traffic(130, 0, 5*time.Second), oneIn(20))
	s.failAt("unlucky", traffic(4, 0, time.Minute), all)
	s.failAt("yesterday", traffic(25*60, 25*60-1, time.Second), all)
	// The charts' estimates would miss most of these events.
	s.failAt("batch", traffic(3, 2, 50*time.Millisecond), oneIn(50))
	require.Empty(t, s.problems())

	s.failAt("rare", traffic(50, 0, 10*time.Minute), all)
	s.failAt("past", traffic(600, 599, 3*time.Second), all)
	// This is far less than a tenth of its hour, and an ordinary failure has followed it.
	s.failAt("brief", traffic(60, 1, 6*time.Second), func(i int) bool { return i == 0 || (i >= 200 && i < 220) })
	want := map[string]int{"final-failures rare": 6, "final-failures past": 21, "final-failures brief": 21}
	require.Equal(t, want, s.problems())
	s.requireShown("", "21 events failed permanently in past", "--final-failures")

	// Failures with another error before and after a flood aren't part of it, unless they make one too.
	setError := func(subscriberID, eventIDs string) {
		s.Exec(t, "update idempotency_change set position = 'no address' where subscriber_id = '"+subscriberID+"' and event_id in ("+eventIDs+")")
	}
	setError("rare", "'0', '1', '2'")
	burst := traffic(11, 10, 6*time.Second)
	s.failAt("once", append([]time.Duration{0, 20 * time.Minute}, burst...), all)
	setError("once", "'0', '1'")
	s.failAt("twice", append(traffic(1, 0, 12*time.Second), burst...), all)
	setError("twice", "'0', '1', '2', '3', '4', '5'")
	want["final-failures once"], want["final-failures twice"] = 11, 17
	require.Equal(t, want, s.problems())

	// A forgotten event needs attention until it has run again, however few are left.
	s.Exec(t, "update idempotency_claim set claimed_at = '"+s.timeAgo(0)+"' where subscriber_id = 'past'")
	s.Exec(t, "delete from idempotency_claim where subscriber_id = 'past' and event_id = '7'")
	want["final-failures past"] = 1
	require.Equal(t, want, s.problems())
	s.requireShown("", "deliver the forgotten events again")
}

func databaseIsNamed(t *testing.T, d dbtest.Driver) {
	s := newService(t, d)
	name := s.Identity()
	if !d.Is("SQLite") {
		query := "select database()"
		if d.Is("PostgreSQL") {
			query = "select current_database() || ', schema ' || current_schema()"
		}
		require.NoError(t, s.Pool.QueryRowContext(t.Context(), query).Scan(&name))
	}
	s.park("placed/1", "")

	require.Contains(t, s.run("status"), "\nDatabase: "+name+"\n")
	for _, query := range []string{"", "event=placed/1", "do=discard-parked&of=label&id=1", "do=forget&of=label&id=unknown", "do=unknown"} {
		_, page := s.page(query, nil)
		require.Contains(t, page, "<title>"+name+" · ", query)
		require.Contains(t, page, `<p id="database">`+name+"<", query)
	}
}
