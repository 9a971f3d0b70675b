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

func (s *service) claimAt(subscriberID string, ages []time.Duration) {
	layout := "2006-01-02T15:04:05.000Z"
	if s.Is("MySQL") {
		layout = "2006-01-02 15:04:05.000"
	}
	now, rows := time.Now().UTC(), make([]string, len(ages))
	for i, age := range ages {
		rows[i] = fmt.Sprintf("('%s', '%d', 'orders', '%s')", subscriberID, i, now.Add(-age).Format(layout))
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
	require.Regexp(t, `(?s)^Nothing here needs you\n.*outage was busy and went quiet 22 hours ago`, s.run("status"))
	_, page := s.page("", nil)
	require.Contains(t, page, "<h1>3 handlers went quiet</h1>")
	require.Equal(t, len(want), strings.Count(page, ">quiet</small>"))

	s.run("skip", "--yes", "outage", "placed/1")
	require.Equal(t, want, s.quiet(), "the claim of a skipped event is not a sign of life")

	s.view = struct{ operator.Store }{s.view}
	require.Equal(t, []string{"deployed", "stalled"}, s.quiet(), "a custom store knows only its newest claim")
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
