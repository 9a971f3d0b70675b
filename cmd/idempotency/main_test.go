package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
)

// TestMain lets the test binary be the command.
func TestMain(m *testing.M) {
	if os.Getenv("IDEMPOTENCY_TEST_COMMAND") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

// command runs the command as a process on one database.
type command struct{ env []string }

func (c command) command(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
	cmd.Env = append(os.Environ(), append(c.env, "IDEMPOTENCY_TEST_COMMAND=1")...)
	return cmd
}

func (c command) run(t *testing.T, input string, args ...string) (out string, err error) {
	t.Helper()
	cmd := c.command(t, args...)
	cmd.Stdin = strings.NewReader(input)
	text, err := cmd.CombinedOutput()
	return string(text), err
}

func (c command) succeeds(t *testing.T, input string, args ...string) string {
	t.Helper()
	out, err := c.run(t, input, args...)
	require.NoError(t, err, out)
	return out
}

func (c command) fails(t *testing.T, want string, args ...string) {
	t.Helper()
	out, err := c.run(t, "", args...)
	require.EqualError(t, err, "exit status 1", out)
	require.Contains(t, out, want)
	require.NotContains(t, out, "goroutine")
}

func openDB(t *testing.T, driver, source string) *sql.DB {
	t.Helper()
	db, err := sql.Open(driver, source)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

func TestCommandOnPostgreSQL(t *testing.T) {
	t.Parallel()
	url := pgtest.URL(t)
	schema := pgtest.Schema(t)
	db := openDB(t, "pgx", url+"&search_path="+schema)
	c := command{[]string{"DATABASE_URL=" + url, "IDEMPOTENCY_SCHEMA=" + schema}}
	testCommand(t, c, db, "now() - interval '1 hour'")

	_, err := db.ExecContext(t.Context(), "create role "+schema+" login password 'secret'; grant usage on schema "+schema+" to "+schema+
		"; grant select on all tables in schema "+schema+" to "+schema)
	require.NoError(t, err)
	t.Cleanup(func() {
		_, err := db.ExecContext(context.WithoutCancel(t.Context()), "drop owned by "+schema+"; drop role "+schema)
		require.NoError(t, err)
	})
	guest := command{[]string{"DATABASE_URL=" + strings.Replace(url, "idempotency:idempotency", schema+":secret", 1), "IDEMPOTENCY_SCHEMA=" + schema}}
	require.Contains(t, guest.succeeds(t, "", "status"), "Nothing here needs you")
	_, err = db.ExecContext(t.Context(), "insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', 'O-1', 'orders')")
	require.NoError(t, err)
	require.Contains(t, guest.succeeds(t, "", "event", "O-1"), "shipping")
	guest.fails(t, "permission denied for table", "forget", "--yes", "shipping", "O-1")

	_, err = db.ExecContext(t.Context(), "drop table idempotency_failure; comment on table idempotency_claim is 'schema version 3'")
	require.NoError(t, err)
	require.Contains(t, guest.succeeds(t, "", "status"), "features are off")
	guest.fails(t, "permission denied for schema", "migrate")

	command{[]string{"DATABASE_URL=" + url, "IDEMPOTENCY_SCHEMA=nothing"}}.fails(t, "run idempotency migrate", "status")
	command{[]string{"DATABASE_URL=postgres://nobody@127.0.0.1:1/none"}}.fails(t, "connection refused", "status")
	command{[]string{"DATABASE_URL="}}.fails(t, "DATABASE_URL is not set", "status")
}

func TestCommandOnMySQL(t *testing.T) {
	t.Parallel()
	server, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	server.MultiStatements = true
	name := "test_" + strings.ToLower(rand.Text())
	admin := openDB(t, "mysql", server.FormatDSN())
	t.Cleanup(func() {
		_, err := admin.ExecContext(context.WithoutCancel(t.Context()), "drop database "+name+"; drop user if exists "+name)
		require.NoError(t, err)
	})
	address := func(password, database string) string {
		u := url.URL{Scheme: "mysql", User: url.UserPassword(server.User, password), Host: server.Addr, Path: "/" + database, RawQuery: "ssl-mode=PREFERRED"}
		return "DATABASE_URL=" + u.String()
	}
	c := command{[]string{address(server.Passwd, server.DBName), "IDEMPOTENCY_SCHEMA=" + name}}
	c.fails(t, "run idempotency migrate", "status")
	c.succeeds(t, "", "migrate")
	server.DBName = name
	testCommand(t, c, openDB(t, "mysql", server.FormatDSN()), "utc_timestamp() - interval 1 hour")

	require.Contains(t, command{[]string{"DATABASE_URL=" + server.FormatDSN()}}.succeeds(t, "", "status"), "Nothing here needs you")
	require.Contains(t, command{[]string{address(server.Passwd, name)}}.succeeds(t, "", "status"), "Nothing here needs you")

	guest := *server
	guest.User, guest.Passwd = name, "secret"
	_, err = admin.ExecContext(t.Context(), fmt.Sprintf("create user %s identified by 'secret'; grant select on %[1]s.* to %[1]s", name))
	require.NoError(t, err)
	require.Contains(t, command{[]string{"DATABASE_URL=" + guest.FormatDSN()}}.succeeds(t, "", "status"), "Nothing here needs you")

	command{[]string{address("se:cr@et/", name)}}.fails(t, "Access denied", "status")
	command{[]string{address(server.Passwd, "nothing")}}.fails(t, "nothing", "status")
	command{[]string{address(server.Passwd, "")}}.fails(t, "names no database", "status")
}

func TestAddressesOfMySQL(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]string{
		"mysql://localhost/shop":                                  "tcp(localhost:3306)/shop",
		"mysql:///shop":                                           "tcp(localhost:3306)/shop",
		"mysql://root@[::1]/shop":                                 "root@tcp([::1]:3306)/shop",
		"mysql://me:p%40ss%2F%3A@db:3307/shop":                    "me:p@ss/:@tcp(db:3307)/shop",
		"mysql://db/shop?ssl-mode=REQUIRED&time_zone=%27%2B01%27": "tcp(db:3306)/shop?tls=skip-verify&time_zone=%27%2B01%27",
		"me:p@ss/=@tcp(db)/shop?ssl-mode=REQUIRED":                "me:p@ss/=@tcp(db:3306)/shop?ssl-mode=REQUIRED",
	} {
		config, err := parseMySQL(address)
		require.NoError(t, err, address)
		require.Equal(t, want, config.FormatDSN(), address)
	}
}

// An address with a special character in its password must not lead to another host.
func TestInvalidAddresses(t *testing.T) {
	t.Parallel()
	for _, address := range []string{
		"mysql://me:1/secret@127.0.0.1:1/shop", "mysql://me:1?secret@127.0.0.1:1/shop", "mysql://me:1#secret@127.0.0.1:1/shop", "mysql://me:%secret@127.0.0.1:1/shop",
	} {
		_, err := parseMySQL(address)
		require.Equal(t, errAddress, err, address)
	}
	for _, address := range []string{
		"mysql://me:%secret@127.0.0.1:1/shop", "mysq://me:1:secret@127.0.0.1:1/shop", "me:1@secret@127.0.0.1:1/shop",
		"postgres://me:%secret@127.0.0.1:1/shop", "postgres://me:1@secret:2@127.0.0.1:1/shop", "host 127.0.0.1 password secret",
	} {
		out, err := command{[]string{"DATABASE_URL=" + address}}.run(t, "", "status")
		require.Error(t, err, address)
		require.Contains(t, out, "DATABASE_URL is not valid", address)
		require.NotContains(t, out, "secret", address)
	}
}

func TestCommandOnSQLite(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "orders.db")
	c := command{[]string{"DATABASE_URL=sqlite:" + file}}
	c.fails(t, "no such file", "status")
	testCommand(t, c, openDB(t, "sqlite", file), "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-1 hour')")

	require.NoError(t, os.WriteFile(file+"2", []byte("this is not a database, but long enough"), 0o600))
	command{[]string{"DATABASE_URL=sqlite:" + file + "2"}}.fails(t, "not a database", "status")
}

// A shell ends its loop only if the signal has ended the command.
func TestInterruptedQuestion(t *testing.T) {
	t.Parallel()
	c := command{[]string{"DATABASE_URL=sqlite:" + filepath.Join(t.TempDir(), "orders.db")}}
	c.succeeds(t, "", "migrate")
	db := openDB(t, "sqlite", strings.TrimPrefix(c.env[0], "DATABASE_URL=sqlite:"))
	_, err := db.ExecContext(t.Context(), `insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', '1', 'orders')`)
	require.NoError(t, err)
	cmd := c.command(t, "forget", "shipping", "1")
	_, err = cmd.StdinPipe() // which stays open, as a terminal does
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	_, err = bufio.NewReader(out).ReadString(':') // of the question
	require.NoError(t, err)

	require.NoError(t, cmd.Process.Signal(os.Interrupt))

	require.Error(t, cmd.Wait())
	require.Equal(t, "signal: interrupt", cmd.ProcessState.String())
	require.Contains(t, c.succeeds(t, "", "event", "1"), "shipping skips redeliveries")
}

// testCommand runs each command. anHourAgo is SQL.
func testCommand(t *testing.T, c command, db *sql.DB, anHourAgo string) {
	t.Helper()
	require.Contains(t, c.succeeds(t, "", "migrate"), "up to date")
	require.Contains(t, c.succeeds(t, "", "status"), "Nothing here needs you")
	_, err := db.ExecContext(t.Context(), `insert into idempotency_claim (subscriber_id, event_id, claimed_at, topic) values
			('shipping', 'order/1', `+anHourAgo+`, 'orders'), ('shipping', '-2', `+anHourAgo+`, 'orders');
		insert into idempotency_produced_message values ('shipping', 'order/1', 1, 'label', '{}', 'x');
		insert into idempotency_call values
			('payment', '1', '{"amount":12}', null, `+anHourAgo+`, 1, '', `+anHourAgo+`),
			('payment', '2', '{}', null, `+anHourAgo+`, 1, '', `+anHourAgo+`);
		insert into idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at) values ('shipping', 'order/4', 'orders', 'failed', 'out of paper', `+anHourAgo+`)`)
	require.NoError(t, err)

	out := c.succeeds(t, "", "status")
	require.Contains(t, out, "4 things need you")
	require.Contains(t, out, `{"amount":12}`)
	var status struct {
		UncertainCalls []struct{ Request struct{ Amount int } }
		Unpublished    []struct{ EventID string }
		Failed         []struct{ SubscriberID, EventID string }
	}
	out = c.succeeds(t, "", "status", "--json")
	require.NotContains(t, out, "Example")
	require.NoError(t, json.Unmarshal([]byte(out), &status))
	require.Equal(t, 12, status.UncertainCalls[0].Request.Amount)
	require.Equal(t, "order/1", status.Unpublished[0].EventID)
	require.Equal(t, "shipping/order/4", status.Failed[0].SubscriberID+"/"+status.Failed[0].EventID)
	require.Contains(t, c.succeeds(t, "", "event", "order/1"), "shipping skips redeliveries, because it processed the event 1 hour ago")
	require.Contains(t, c.succeeds(t, "", "event", "order/3"), "No subscriber has processed this event")
	require.JSONEq(t, "[]", c.succeeds(t, "", "event", "order/3", "--json"))

	c.fails(t, "confirm with yes", "forget", "shipping", "order/1")
	require.Contains(t, c.succeeds(t, "yes\n", "discard", "shipping", "order/1"), "never published")
	c.fails(t, "nothing to change", "discard", "shipping", "order/1", "--yes")
	c.succeeds(t, "", "forget", "--yes", "--", "shipping", "-2")
	c.fails(t, "nothing to change", "forget", "--yes", "--", "shipping", "-2")
	c.fails(t, "the answer is not JSON", "executed", "payment", "1", "{", "--yes")
	c.succeeds(t, "", "executed", "payment", "1", `{"id":"ch_1"}`, "--yes")
	c.fails(t, `already has the answer {"id":"ch_1"}`, "executed", "payment", "1", `{"id":"ch_2"}`, "--yes")
	require.Contains(t, c.succeeds(t, "yes\n", "executed", "payment", "1", `{"id":"ch_2"}`), `{"id":"ch_1"}`)
	require.Contains(t, c.succeeds(t, "", "event", "payment/1"), `{"id":"ch_2"}`)
	c.fails(t, `lacks "id" and has "charge"`, "executed", "payment", "2", `{"charge":"ch_3"}`, "--yes")
	c.succeeds(t, "", "not-executed", "payment", "2", "--yes")
	require.Contains(t, c.succeeds(t, "", "event", "order/4"), "out of paper")
	c.succeeds(t, "", "dismiss", "shipping", "order/4", "--yes")
	require.Contains(t, c.succeeds(t, "", "status"), "Nothing here needs you")
	for _, args := range [][]string{{}, {"help"}, {"--help"}, {"status", "--help"}, {"forget", "-h"}} {
		require.Contains(t, c.succeeds(t, "", args...), "Usage: idempotency COMMAND")
	}
	for _, args := range [][]string{{"statu"}, {"event"}, {"event", "1", "2"}, {"forget", "1"}, {"status", "--force"}, {"migrate", "1"}} {
		c.fails(t, "the commands are:", args...)
	}
	testParked(t, c)
}
