// Package searchtest checks the search for a part of an ID on real databases.
package searchtest

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/search"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
)

// Run runs all scenarios.
func Run(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()
	drivers.Run(t, dbtest.Scenarios{
		"TextIsPlainBytes": textIsPlainBytes, "WholeWordsComeFirst": wholeWordsComeFirst, "Subscribers": subscribers,
		"AuditLog": auditLog,
	})
	drivers.Only("PostgreSQL-pgx MySQL modernc").Run(t, dbtest.Scenarios{"SinceIsTrue": sinceIsTrue})
	drivers.Only("PostgreSQL MySQL modernc").Run(t, dbtest.Scenarios{"LockedTable": lockedTable})
}

func textIsPlainBytes(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	ids := []string{"50%", "a_b", "axb", `c\d`, "it's", `"q"`, "é", "É", "$1 ?", "{schema}", "x;\ny", "A_B "}
	for _, id := range ids {
		require.NoError(t, dbtest.Claim(t, db.Backend, id).Commit(t.Context(), nil))
		_, err := db.BeginCall(t.Context(), idempotency.CallIntent{Name: "pay", Key: id, Request: []byte("1"), Holder: "a"})
		require.NoError(t, err)
	}

	for _, text := range append([]string{"%", "_", `\`, "'", `"`, " ", "\xc3", "\xa9", "\xff", "\x00", ""}, ids...) {
		claims, err := db.search.Claims(t.Context(), text, 100)
		require.NoError(t, err, "%q", text)
		calls, err := db.search.Calls(t.Context(), text, 100)
		require.NoError(t, err, "%q", text)

		var want []string
		for _, id := range ids {
			if text != "" && strings.Contains(id, text) {
				want = append(want, id)
			}
		}
		require.ElementsMatch(t, want, eventIDs(claims), "%q", text)
		require.Len(t, calls.Found, len(want), "%q", text)
		require.True(t, claims.IsComplete && calls.IsComplete)
	}
}

func wholeWordsComeFirst(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	ids := []string{"placed/O-104", "O-1041_O-104_paid", "NO-104"}
	for i := range 700 {
		ids = append(ids, fmt.Sprint("O-104", i))
	}
	db.insert(t, claimColumns, len(ids), func(i int) string { return fmt.Sprintf("'shipping', '%s', 'orders', %s", ids[i], db.at(i)) })
	db.insert(t, "idempotency_call", len(ids), func(i int) string {
		return fmt.Sprintf("'pay', '%s', '1', '1', %s, 1, '', %[2]s, null, null, null", ids[i], db.at(i))
	})

	claims, err := db.search.Claims(t.Context(), "O-104", 3)
	require.NoError(t, err)
	calls, err := db.search.Calls(t.Context(), "O-104", len(ids))
	require.NoError(t, err)

	require.Equal(t, []string{ids[1], ids[0], "O-104699"}, eventIDs(claims))
	require.Equal(t, "orders", claims.Found[0].Topic)
	require.True(t, claims.HasMore && claims.IsComplete)
	require.Len(t, calls.Found, len(ids))
	require.False(t, calls.HasMore)
	calls.Found[0].BegunAt = calls.Found[0].BegunAt.UTC()
	require.Equal(t, search.Call{Name: "pay", Key: ids[1], BegunAt: timeOf(1), IsAnswered: true}, calls.Found[0])
}

// sinceIsTrue lets the time run out after each number of queries. One subscriber has more claims of the same time than a step has rows.
func sinceIsTrue(t *testing.T, d dbtest.Driver) {
	simulate := d.Simulate
	if d.Is("SQLite") {
		simulate = synctest.Test
	}
	simulate(t, func(t *testing.T) {
		db := open(t, d)
		var times []time.Time
		for subscriberID, together := range map[string]int{"billing": 7, "shipping": 600} {
			db.insert(t, claimColumns, 1700, func(i int) string {
				at := i / together * together
				times = append(times, timeOf(at))
				return fmt.Sprintf("'%s', 'O-%d', '', %s", subscriberID, i, db.at(at))
			})
		}
		db.delay = time.Hour

		reached := make(map[int]bool)
		for limit := 90 * time.Minute; !reached[len(times)]; limit += 2 * time.Hour {
			ctx, cancel := context.WithTimeout(t.Context(), limit*10/9)
			got, err := db.search.Claims(ctx, "O", len(times))
			cancel()

			require.NoError(t, err)
			if !got.IsComplete && got.Since.IsZero() {
				require.Empty(t, got.Found)
				continue
			}
			require.False(t, got.HasMore, "a claim was found twice")
			want, found := 0, 0
			for i, at := range times {
				if !at.Before(got.Since) {
					want++
				}
				if i < len(got.Found) && !got.Found[i].ClaimedAt.Before(got.Since) {
					found++
				}
			}
			require.Equal(t, want, found)
			reached[found] = true
		}
		require.Greater(t, len(reached), 3, "the subscribers did not advance together")
	})
}

func lockedTable(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	locker, err := db.Pool.Conn(t.Context())
	require.NoError(t, err)
	_, err = locker.ExecContext(t.Context(), tables.Choose(db.dialect, "begin; lock idempotency_claim", "lock tables idempotency_claim write", "begin exclusive"))
	require.NoError(t, err)
	defer func() {
		require.NoError(t, dbtest.ErrorOf(locker.ExecContext(t.Context(), tables.Choose(db.dialect, "rollback", "unlock tables", "rollback"))))
		require.NoError(t, locker.Close())
	}()
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()

	_, err = db.search.Claims(ctx, "O", 10)

	require.ErrorIs(t, err, context.DeadlineExceeded)
	// A handler of another test reads a topic from this table when it starts. In simulated time, it waits as long as the lock lasts.
	waiting := tables.Choose(db.dialect, `select count(*) from pg_locks join pg_stat_activity using (pid)
		where not granted and relation = 'idempotency_claim'::regclass and query not like 'select topic %'`,
		"select count(*) from information_schema.processlist where db = database() and state like 'Waiting for table%'", "")
	if waiting != "" {
		await.Value(t, 0, func() int { return dbtest.SelectInt(t, db.Pool, waiting) }, "the query still runs on the server")
	}
}

func subscribers(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	for id, topics := range map[string][2]string{
		"billing": {"orders", parked.DiscardedPrefix}, "shipping": {"old", "orders"}, "moved": {"orders", "payments"}, "other": {"Orders", "Orders"},
	} {
		db.insert(t, claimColumns, 60, func(i int) string { return fmt.Sprintf("'%s', '%d', '%s', %s", id, i, topics[i/30], db.at(i)) })
	}

	ids, err := db.search.Subscribers(t.Context(), "orders")

	require.NoError(t, err)
	require.Equal(t, []string{"billing", "shipping"}, ids)
}

// auditLog has more records than a batch, and so many for one event that they could crowd out the rest.
func auditLog(t *testing.T, d dbtest.Driver) {
	db := open(t, d)
	subjects := []string{"'sent/O-104', ''", "'idempotency: outbox O-104', ''", "'sent/o-104', ''"}
	db.insert(t, "idempotency_change (event_id, subscriber_id, id, changed_at, changed_by, action, position)", 1200, func(i int) string {
		subject := "'paid/O-104', 'shipping'"
		if i < len(subjects) {
			subject = subjects[i]
		}
		return fmt.Sprintf("%s, '%d', %s, 'ann', 'retry', ''", subject, i, db.at(i))
	})

	got, err := db.search.Changes(t.Context(), "O-104", 3)

	require.NoError(t, err)
	require.True(t, got.IsComplete && !got.HasMore)
	require.Len(t, got.Found, 2)
	require.Equal(t, idempotency.Key{SubscriberID: "shipping", EventID: "paid/O-104"}, got.Found[0].Key)
	require.True(t, got.Found[0].ChangedAt.Equal(timeOf(1199)))
	require.Equal(t, idempotency.Key{EventID: "sent/O-104"}, got.Found[1].Key)
}

const claimColumns = "idempotency_claim (subscriber_id, event_id, topic, claimed_at)"

type database struct {
	dbtest.Subject
	dialect tables.Dialect
	search  *search.Searcher
	// delay follows each query of the search, on a simulated clock.
	delay time.Duration
}

func open(t *testing.T, d dbtest.Driver) *database {
	t.Helper()
	db := &database{Subject: d.Open(t), dialect: tables.PostgreSQL{}}
	config := tables.Config{Schema: db.Schema, Logger: watermill.NopLogger{}}
	switch {
	case d.Is("MySQL"):
		db.dialect = tables.MySQL{}
	case d.Is("SQLite"):
		db.dialect, config.Schema = tables.SQLite{}, ""
	}
	parts, err := stores.Open(t.Context(), db.dialect, func(do func(*sql.DB) error) error {
		defer func() { <-time.After(db.delay) }()
		return do(db.Pool)
	}, config, nil)
	require.NoError(t, err)
	db.search = parts.Search
	return db
}

func (db *database) insert(t *testing.T, table string, n int, row func(i int) string) {
	t.Helper()
	rows := make([]string, n)
	for i := range rows {
		rows[i] = row(i)
	}
	db.Exec(t, "insert into "+table+" values ("+strings.Join(rows, "), (")+")")
}

// at returns the SQL for [timeOf].
func (db *database) at(i int) string {
	return timeOf(i).Format("'2006-01-02T15:04:05.000") + tables.Choose(db.dialect, "Z'", "'", "Z'")
}

func timeOf(i int) time.Time { return time.UnixMilli(1_700_000_000_000 + int64(i)).UTC() }

func eventIDs(r search.Result[search.Claim]) (ids []string) {
	for _, c := range r.Found {
		ids = append(ids, c.EventID)
	}
	return ids
}
