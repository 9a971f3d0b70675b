// Package statustest checks what the status command reports about delayed messages. No publisher
// runs in these scenarios, as when a service has dropped outbox.WithDelays.
package statustest

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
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
		"IgnoresAnUnrelatedTable": testIgnoresAnUnrelatedTable,
	})
	drivers.Only("PostgreSQL MySQL").Run(t, dbtest.Scenarios{
		"UsesTheDatabaseClock": testUsesTheDatabaseClock,
		"KeepsSchemasApart":    testKeepsSchemasApart,
		"ReportsALock":         testReportsALock,
	})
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

func testIgnoresAnUnrelatedTable(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)

	s.Exec(t, "create table "+delayedTable+" (id integer primary key)")

	require.Nil(t, s.status(t, outboxTable).Delayed)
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

		for late, want := range map[time.Duration]bool{299 * time.Second: false, 301 * time.Second: true} {
			s.setClock(t, due.Add(late), zone)

			got := s.status(t, outboxTable)

			require.Equal(t, due, got.Delayed.NextDue.UTC(), zone)
			require.Equal(t, want, got.HasOverdue, "%s late in zone %s", late, zone)
		}
	}
}

func testKeepsSchemasApart(t *testing.T, d dbtest.Driver) {
	s := setup(t, d)
	apart := s
	apart.Pool, apart.Schema = d.Empty(t, 1)
	require.NoError(t, outbox.Migrate(t.Context(), apart.Pool, outbox.WithName("mail")))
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

// service is a store with a named outbox. It has only one connection, so session settings last.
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

	var dialect tables.Dialect = tables.SQLite{}
	if s.driver.Is("PostgreSQL") {
		dialect = tables.PostgreSQL{}
	} else if s.driver.Is("MySQL") {
		dialect = tables.MySQL{}
	}

	set, err := migrations.NamedOutbox("mail")
	require.NoError(t, err)
	require.NoError(t, set.Delayed().Migrate(t.Context(), dialect, s.Pool, tables.Config{}))
}

func (s service) delay(t *testing.T, due time.Time) {
	t.Helper()

	layout := "2006-01-02T15:04:05.000Z"
	if s.driver.Is("MySQL") {
		layout = time.DateTime
	}
	s.Exec(t, fmt.Sprintf("insert into %s (due_at, envelope) values ('%s', '')", delayedTable, due.UTC().Format(layout)))
}

func (s service) setClock(t *testing.T, now time.Time, zone string) {
	t.Helper()

	if s.driver.Is("MySQL") {
		s.Exec(t, fmt.Sprintf("set timestamp = %d, time_zone = '%s'", now.Unix(), zone))
		return
	}
	s.Exec(t, "set search_path = {schema}, pg_catalog")
	s.Exec(t, fmt.Sprintf("set test.now = '%s'; set time zone '%s'", now.Format(time.RFC3339), zone))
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
