// Package statustest checks what the status command reports about delayed messages. No publisher
// runs in these scenarios, as when a service has dropped outbox.WithDelays.
package statustest

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/operator"
	"github.com/watermill-idempotency/idempotency/outbox"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

const (
	outboxTable  = "idempotency_mail_outbox"
	delayedTable = outboxTable + "_delayed"
)

// Run runs the scenarios with each driver.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()

	drivers.Run(t, dbtest.Scenarios{
		"FollowsTheTable":         testFollowsTheTable,
		"ShowsAPublishedMessage":  testShowsAPublishedMessage,
		"IgnoresAnUnrelatedTable": testIgnoresAnUnrelatedTable,
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"KeepsSchemasApart": testKeepsSchemasApart,
		"ReportsALock":      testReportsALock,
	})
	drivers.Only("pgx pq MySQL").Run(t, dbtest.Scenarios{"UsesTheDatabaseClock": testUsesTheDatabaseClock})
	drivers.Only("PostgreSQL").Run(t, dbtest.Scenarios{"ReadsAPartitionedTable": testReadsAPartitionedTable})
	drivers.Only("MySQL").Run(t, dbtest.Scenarios{"ReportsAMissingGrant": testReportsAMissingGrant})
}

func testFollowsTheTable(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	require.Nil(t, s.status(t, outboxTable).Delayed)

	s.createDelayedTable(t)
	require.Equal(t, &idempotency.DelayedStats{}, s.status(t, outboxTable).Delayed)

	distant := time.Date(9998, 12, 31, 23, 59, 59, 0, time.UTC)
	s.delay(t, distant)
	waiting := s.status(t, outboxTable)
	require.Equal(t, distant, waiting.Delayed.NextDue.UTC())
	require.False(t, waiting.HasOverdue)

	past := time.Now().UTC().Add(-6 * time.Minute).Truncate(time.Second)
	s.delay(t, past)
	s.delay(t, past)
	overdue := s.status(t, outboxTable)
	require.Equal(t, past, overdue.Delayed.NextDue.UTC())
	require.EqualValues(t, 3, overdue.Delayed.Messages)
	require.EqualValues(t, 2, overdue.Delayed.NextRow)
	require.True(t, overdue.HasOverdue)
	require.Zero(t, overdue.Messages, "delayed messages count as backlog")
}

func testShowsAPublishedMessage(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	s.createDelayedTable(t)
	box, err := outbox.New(t.Context(), s.Pool, outbox.WithName("mail"), outbox.WithDelays())
	require.NoError(t, err)

	tx, err := s.Pool.BeginTx(t.Context(), nil)
	require.NoError(t, err)
	due := time.Now().Add(24 * time.Hour)
	msg := message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "reminder", nil)
	delay.Message(msg, delay.Until(due))
	require.NoError(t, box.Publish("reminders", msg))
	require.NoError(t, tx.Commit())

	got := s.status(t, outboxTable)

	require.Zero(t, got.Messages)
	require.EqualValues(t, 1, got.Delayed.Messages)
	require.WithinDuration(t, due, got.Delayed.NextDue, 10*time.Minute)
}

func testIgnoresAnUnrelatedTable(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)

	s.Exec(t, "create table "+delayedTable+" (id integer primary key)")

	require.Nil(t, s.status(t, outboxTable).Delayed)
}

func testReadsAPartitionedTable(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	s.createDelayedTable(t)
	s.delay(t, time.Now().AddDate(1, 0, 0))

	s.Exec(t, "alter table "+delayedTable+" rename to reminders")
	s.Exec(t, "create table "+delayedTable+" (like reminders) partition by range (due_at)")
	s.Exec(t, "alter table "+delayedTable+" attach partition reminders default")

	delayed := s.status(t, outboxTable).Delayed
	require.NotNil(t, delayed)
	require.EqualValues(t, 1, delayed.Messages)
}

func testUsesTheDatabaseClock(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	s.createDelayedTable(t)
	if d.Is("PostgreSQL") {
		pgtest.AddClock(t, s.Schema)
	}

	for zone, year := range map[string]int{"+13:00": 2020, "-09:30": 2037} {
		due := time.Date(year, 1, 2, 3, 4, 5, 0, time.UTC)
		s.Exec(t, "delete from "+delayedTable)
		s.delay(t, due)

		for late, want := range map[time.Duration]bool{299 * time.Second: false, 300 * time.Second: true} {
			got := s.at(t, due.Add(late), zone).status(t, outboxTable)

			require.Equal(t, due, got.Delayed.NextDue.UTC(), zone)
			require.Equal(t, want, got.HasOverdue, "%s late in zone %s", late, zone)
		}
	}
}

func testKeepsSchemasApart(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	apart := s
	apart.Pool, apart.Schema = d.Apart(t)
	apart.createDelayedTable(t)

	// The stores of other tests can see this schema, so the message must not become overdue.
	apart.delay(t, time.Now().AddDate(1, 0, 0))

	require.Nil(t, s.status(t, outboxTable).Delayed)
	require.EqualValues(t, 1, s.status(t, apart.Schema+"."+outboxTable).Delayed.Messages)
}

func testReportsALock(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	s.createDelayedTable(t)

	locker := dbtest.OpenDB(t, d.SQLName, s.source, 1)
	conn, err := locker.Conn(t.Context())
	require.NoError(t, err)
	defer func() { require.NoError(t, conn.Close()) }()

	lock := "begin; lock table " + delayedTable
	if d.Is("MySQL") {
		lock = "lock tables " + delayedTable + " write"
	}
	_, err = conn.ExecContext(t.Context(), lock)
	require.NoError(t, err)

	all, err := s.ListOutboxes(t.Context())

	require.ErrorContains(t, err, delayedTable)
	require.Contains(t, all, idempotency.OutboxStats{
		Name:    outboxTable,
		Delayed: &idempotency.DelayedStats{IsUnreadable: true},
	})
}

// Package operator tests this on PostgreSQL.
func testReportsAMissingGrant(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	s.createDelayedTable(t)
	s.Exec(t, "create user {schema}")
	defer s.Exec(t, "drop user {schema}")
	for _, table := range []string{"schema", "claim", "produced_message", "call", "failure", "mail_outbox"} {
		s.Exec(t, "grant select on idempotency_"+table+" to {schema}")
	}
	s.Exec(t, "grant insert on "+delayedTable+" to {schema}")

	_, address, _ := strings.Cut(s.source, "@")
	db := dbtest.OpenDB(t, d.SQLName, s.Schema+"@"+address, 1)
	store, err := sqlstore.New(t.Context(), db, d.Dialect, sqlstore.ForOperators())
	require.NoError(t, err)

	all, err := store.ListOutboxes(t.Context())

	require.NoError(t, err)
	require.Len(t, all, 1)
	require.Equal(t, &idempotency.DelayedStats{IsUnreadable: true}, all[0].Delayed)
}

// service is a store with a named outbox.
type service struct {
	sqltest.Backend
	driver dbtest.Driver
	source string
}

func setup(t *testing.T, d dbtest.Driver) service {
	t.Helper()

	source, schema := d.EmptySource(t)
	db := dbtest.OpenDB(t, d.SQLName, source, 1)
	s := service{Backend: sqltest.Open(t, db, d.Dialect, schema), driver: d, source: source}
	require.NoError(t, outbox.Migrate(t.Context(), db, outbox.WithName("mail")))
	return s
}

func (s service) createDelayedTable(t *testing.T) {
	t.Helper()
	require.NoError(t, outbox.Migrate(t.Context(), s.Pool, outbox.WithName("mail"), outbox.WithDelays()))
}

func (s service) delay(t *testing.T, due time.Time) {
	t.Helper()

	layout := "2006-01-02T15:04:05.000Z"
	if s.driver.Is("MySQL") {
		layout = time.DateTime
	}
	const insert = "insert into " + delayedTable + " (due_at, envelope) values ('%s', '')"
	s.Exec(t, fmt.Sprintf(insert, due.UTC().Format(layout)))
}

// at returns the service with a store whose sessions have the given time and time zone. They're set
// in the connection string, because a store replaces its connection after any failed query, such as
// one on an outbox that another test has just dropped.
func (s service) at(t *testing.T, now time.Time, zone string) service {
	t.Helper()

	address, query, _ := strings.Cut(s.source, "?")
	settings, err := url.ParseQuery(query)
	require.NoError(t, err)

	if s.driver.Is("MySQL") {
		settings.Set("timestamp", strconv.FormatInt(now.Unix(), 10))
		settings.Set("time_zone", "'"+zone+"'")
	} else {
		settings.Set("search_path", s.Schema+",pg_catalog")
		settings.Set("test.now", now.Format(time.RFC3339))
		settings.Set("timezone", zone)
	}

	db := dbtest.OpenDB(t, s.driver.SQLName, address+"?"+settings.Encode(), 1)
	s.Store, err = sqlstore.New(t.Context(), db, s.Dialect, sqlstore.ForOperators())
	require.NoError(t, err)

	// On MySQL, opening a store resets the session's clock, so that session must not be reused.
	db.SetMaxIdleConns(0)
	db.SetMaxIdleConns(1)
	return s
}

type outboxStatus struct {
	idempotency.OutboxStats
	HasOverdue bool
}

// status returns the named outbox from the output of status --json.
func (s service) status(t *testing.T, name string) outboxStatus {
	t.Helper()

	var out strings.Builder
	require.NoError(t, operator.Run(await.Unhurried(t.Context()), s.Store, []string{"status", "--json"}, nil, &out))

	var status struct{ Outboxes []outboxStatus }
	require.NoError(t, json.Unmarshal([]byte(out.String()), &status))

	byName := make(map[string]outboxStatus)
	for _, box := range status.Outboxes {
		byName[box.Name] = box
	}
	require.Contains(t, byName, name)
	require.NotContains(t, byName, delayedTable)
	return byName[name]
}
