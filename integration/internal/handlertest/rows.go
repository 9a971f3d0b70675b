package handlertest

import (
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// Rows tests the rows that a service reads through the driver of [idempotencytest.Run], on SQLite or MySQL.
func Rows(t *testing.T, drivers dbtest.Drivers) {
	t.Helper()
	drivers.Run(t, dbtest.Scenarios{
		"CrashMeetsAReader": crashMeetsAReader, "CrashEndsOpenRows": crashEndsOpenRows, "AsOnTheRealDriver": asOnTheRealDriver,
	})
}

// injected is in each error that the driver of a service returns after a crash.
const injected = "idempotencytest: simulated"

// The goroutine stands for a forwarder or a job of the service. Its query has more rows than it can read before the crash.
func crashMeetsAReader(t *testing.T, d dbtest.Driver) {
	const query = `with recursive n (i) as (select 1 union all select i + 1 from n where i < 900)
		select 'text' from n a, n b, n c`
	var reading sync.WaitGroup
	var all []*sql.Rows

	runWithPool(t, d, func(db *sql.DB) {
		rows := openRows(t, db, query) //nolint:rowserrcheck // The rows outlive this start.
		all = append(all, rows)
		reading.Go(func() {
			for rows.Next() {
				_, _ = rows.ColumnTypes()
				_ = rows.Scan(new(string))
			}
		})
	})

	reading.Wait()
	for _, rows := range all {
		require.ErrorContains(t, rows.Err(), injected)
	}
}

func crashEndsOpenRows(t *testing.T, d dbtest.Driver) {
	var rows *sql.Rows

	runWithPool(t, d, func(db *sql.DB) {
		rows = openRows(t, db, "select 'abc' as letters union all select 'def'") //nolint:rowserrcheck // The rows outlive this start.
		require.True(t, rows.Next())
	})

	var letters string
	require.NoError(t, rows.Scan(&letters))
	require.Equal(t, "abc", letters)
	types, err := rows.ColumnTypes()
	require.NoError(t, err)
	require.Equal(t, "letters", types[0].Name())
	require.NotNil(t, types[0].ScanType())
	require.False(t, rows.Next())
	require.ErrorContains(t, rows.Err(), injected)
}

func asOnTheRealDriver(t *testing.T, d dbtest.Driver) {
	read := func(db *sql.DB) []string {
		for _, statement := range []string{
			"create table if not exists item (sku varchar(10) primary key, price decimal(8, 2), picture blob)",
			"replace into item values ('A', 1.5, x'01'), ('B', null, x''), ('C', 2, null)",
		} {
			_, err := db.ExecContext(t.Context(), statement)
			require.NoError(t, err)
		}
		lines := describe(t, db, "select * from item where sku <> ? order by sku", "D")
		if d.Is("MySQL") {
			_, err := db.ExecContext(t.Context(), "create procedure if not exists two_sets() begin select 1 as a; select 2 as b, 3 as c; end")
			require.NoError(t, err)
			lines = append(lines, describe(t, db, "call two_sets()")...)
		}
		return lines
	}
	direct, _ := d.Empty(t, 1)
	want := read(direct)
	if d.Is("ncruces") {
		// This driver's ScanColumn returns nil for an empty blob, unlike its Next, which the kit calls.
		for i := range want {
			want[i] = strings.ReplaceAll(want[i], "[]uint8(nil)", "[]uint8{}")
		}
	}

	runWithPool(t, d, func(db *sql.DB) { require.Equal(t, want, read(db)) })
}

// runWithPool tests a correct handler. Each start of its service calls use with a pool that outlives it.
func runWithPool(t *testing.T, d dbtest.Driver, use func(db *sql.DB)) {
	t.Helper()
	server := d.SQLName
	if d.Is("MySQL") {
		server = servers.Address(t, servers.MySQL)
	}
	idempotencytest.Run(t, server, func(s *idempotencytest.Service) *message.Router {
		router, store := Database{Dialect: d.Dialect}.Router(s, "create table if not exists visit (n int)")
		s.Cleanup(func() { _ = store.DB().Close() })
		router.AddConsumerHandler("visit", "orders", s.Broker, func(msg *message.Message) error {
			_, err := store.DB().ExecContext(msg.Context(), addVisit)
			return err
		})
		use(dbtest.OpenDB(t, s.Driver, s.DSN, 1))
		return router
	}, OrderPlaced("O-104"))
}

func openRows(t *testing.T, db *sql.DB, query string, args ...any) *sql.Rows {
	t.Helper()
	rows, err := db.QueryContext(t.Context(), query, args...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = rows.Close() })
	return rows
}

// describe returns the columns and values of all result sets.
func describe(t *testing.T, db *sql.DB, query string, args ...any) (lines []string) {
	t.Helper()
	rows := openRows(t, db, query, args...) //nolint:sqlclosecheck // The cleanup of openRows closes them.
	for hasSet := true; hasSet; hasSet = rows.NextResultSet() {
		types, err := rows.ColumnTypes()
		require.NoError(t, err)
		values, places := make([]any, len(types)), make([]any, len(types))
		for i, column := range types {
			lines = append(lines, fmt.Sprintf("%+v", *column))
			places[i] = &values[i]
		}
		for rows.Next() {
			require.NoError(t, rows.Scan(places...))
			lines = append(lines, fmt.Sprintf("%#v", values))
		}
	}
	require.NoError(t, rows.Err())
	return lines
}
