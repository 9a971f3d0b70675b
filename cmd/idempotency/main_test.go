package main

import (
	"bufio"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// TestMain lets the test binary be the command.
func TestMain(m *testing.M) {
	if os.Getenv("IDEMPOTENCY_TEST_COMMAND") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

var command = commandtest.Command{Program: os.Args[0], Env: []string{"IDEMPOTENCY_TEST_COMMAND=1"}}

func TestCommandOnPostgreSQL(t *testing.T) {
	t.Parallel()
	url := pgtest.URL(t)
	schema := pgtest.Schema(t)
	db := commandtest.OpenDB(t, "pgx", url+"&search_path="+schema)
	c := command.With("DATABASE_URL="+url, "IDEMPOTENCY_SCHEMA="+schema)
	c.CheckAll(t, db, sqlstore.PostgreSQL(), "now() - interval '1 hour'")

	_, err := db.ExecContext(t.Context(), "create role "+schema+" login password 'secret'; grant usage on schema "+schema+" to "+schema+
		"; grant select on all tables in schema "+schema+" to "+schema)
	require.NoError(t, err)
	t.Cleanup(func() {
		_, err := db.ExecContext(context.WithoutCancel(t.Context()), "drop owned by "+schema+"; drop role "+schema)
		require.NoError(t, err)
	})
	guest := command.With("DATABASE_URL="+strings.Replace(url, "idempotency:idempotency", schema+":secret", 1), "IDEMPOTENCY_SCHEMA="+schema)
	require.Contains(t, guest.Succeeds(t, "", "status"), "Nothing here needs you")
	_, err = db.ExecContext(t.Context(), "insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', 'O-1', 'orders')")
	require.NoError(t, err)
	require.Contains(t, guest.Succeeds(t, "", "event", "O-1"), "shipping")
	guest.Fails(t, "permission denied for table", "forget", "--yes", "shipping", "O-1")

	_, err = db.ExecContext(t.Context(), "drop table idempotency_parked, idempotency_parked_name")
	require.NoError(t, err, "migrate has created the tables of parking")
	require.Contains(t, guest.Succeeds(t, "", "migrate"), "up to date", "a role without the privilege needs none of them")

	_, err = db.ExecContext(t.Context(), "drop table idempotency_failure; comment on table idempotency_claim is 'schema version 3'")
	require.NoError(t, err)
	require.Contains(t, guest.Succeeds(t, "", "status"), "features are off")
	guest.Fails(t, "permission denied for schema", "migrate")

	command.With("DATABASE_URL="+url, "IDEMPOTENCY_SCHEMA=nothing").Fails(t, "run idempotency migrate", "status")
	command.With("DATABASE_URL=postgres://nobody@"+refusingAddress(t)+"/none").Fails(t, "connection refused", "status")
	command.With("DATABASE_URL=").Fails(t, "DATABASE_URL is not set", "status")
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
		"mysql://me:1/secret@HOST/shop", "mysql://me:1?secret@HOST/shop", "mysql://me:1#secret@HOST/shop", "mysql://me:%secret@HOST/shop",
	} {
		_, err := parseMySQL(address)
		require.Equal(t, errAddress, err, address)
	}
	host := refusingAddress(t)
	for _, address := range []string{
		"mysql://me:%secret@HOST/shop", "mysq://me:1:secret@HOST/shop", "me:1@secret@HOST/shop",
		"postgres://me:%secret@HOST/shop", "postgres://me:1@secret:2@HOST/shop", "host 127.0.0.1 password secret",
	} {
		out, err := command.With("DATABASE_URL="+strings.Replace(address, "HOST", host, 1)).Run(t, "", "status")
		require.Error(t, err, address)
		require.Contains(t, out, "DATABASE_URL is not valid", address)
		require.NotContains(t, out, "secret", address)
	}
}

func TestCommandOnSQLite(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "orders.db")
	c := command.With("DATABASE_URL=sqlite:" + file)
	c.Fails(t, "no such file", "status")
	c.CheckAll(t, commandtest.OpenDB(t, "sqlite", file), sqlstore.SQLite(), "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '-1 hour')")

	require.NoError(t, os.WriteFile(file+"2", []byte("this is not a database, but long enough"), 0o600))
	command.With("DATABASE_URL=sqlite:"+file+"2").Fails(t, "not a database", "status")
}

// A shell ends its loop only if the signal has ended the command.
func TestInterruptedQuestion(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "orders.db")
	c := command.With("DATABASE_URL=sqlite:" + file)
	c.Succeeds(t, "", "migrate")
	db := commandtest.OpenDB(t, "sqlite", file)
	_, err := db.ExecContext(t.Context(), `insert into idempotency_claim (subscriber_id, event_id, topic) values ('shipping', '1', 'orders')`)
	require.NoError(t, err)
	cmd := c.Process(t, "forget", "shipping", "1")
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
	require.Contains(t, c.Succeeds(t, "", "event", "1"), "shipping skips redeliveries")
}

// refusingAddress returns a port on which nobody listens. The test holds it as the client's end of a connection, so no server takes it.
func refusingAddress(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	conn, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(conn.Close(), listener.Close())) })
	return conn.LocalAddr().String()
}

func TestWriteMigrations(t *testing.T) {
	t.Parallel()
	dir, c := t.TempDir(), command.With("DATABASE_URL=", "IDEMPOTENCY_SCHEMA=shop")
	require.NoError(t, os.WriteFile(filepath.Join(dir, "01_label.up.sql"), nil, 0o600))

	require.Equal(t, "Wrote "+filepath.Join(dir, "02_idempotency.up.sql")+"\n", c.Succeeds(t, "", "write-migrations", "--outbox", "postgres", dir))
	require.Equal(t, "The folder has all steps.\n", c.Succeeds(t, "", "write-migrations", "postgres", dir))
	c.Succeeds(t, "", "write-migrations", "postgres", dir, "--outbox", "--outbox=mail")

	added, err := os.ReadFile(filepath.Join(dir, "03_idempotency.up.sql"))
	require.NoError(t, err)
	require.Contains(t, string(added), `"shop".idempotency_mail_outbox`)
	require.Equal(t, 1, strings.Count(string(added), "create table"))
	for _, wrong := range [][]string{{dir}, {"oracle", dir}, {"postgres", dir, "--outbox=false"}, {"postgres", "--yes"}, {"postgres", dir, "--outbox", "mail"}} {
		c.Fails(t, "postgres|mysql|sqlite DIR", append([]string{"write-migrations"}, wrong...)...)
	}
}
