// Package command tests cmd/idempotency on MySQL or MariaDB.
package command

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/servers"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestCommandOnMySQL(t *testing.T) {
	t.Parallel()
	server, err := mysql.ParseDSN(servers.Address(t, servers.MySQL))
	require.NoError(t, err)
	server.MultiStatements = true
	command := commandtest.Build(t)
	name := "test_" + strings.ToLower(rand.Text())
	admin := commandtest.OpenDB(t, "mysql", server.FormatDSN())
	t.Cleanup(func() {
		_, err := admin.ExecContext(context.WithoutCancel(t.Context()), "drop database "+name+"; drop user if exists "+name)
		require.NoError(t, err)
	})
	address := func(password, database string) string {
		u := url.URL{Scheme: "mysql", User: url.UserPassword(server.User, password), Host: server.Addr, Path: "/" + database, RawQuery: "ssl-mode=PREFERRED"}
		return "DATABASE_URL=" + u.String()
	}
	c := command.With(address(server.Passwd, server.DBName), "IDEMPOTENCY_SCHEMA="+name)
	c.Fails(t, "run idempotency migrate", "status")
	c.Succeeds(t, "", "migrate")
	server.DBName = name
	c.CheckAll(t, commandtest.OpenDB(t, "mysql", server.FormatDSN()), sqlstore.MySQL(), "utc_timestamp() - interval 1 hour")

	require.Contains(t, command.With("DATABASE_URL="+server.FormatDSN()).Succeeds(t, "", "status"), "Nothing here needs you")
	require.Contains(t, command.With(address(server.Passwd, name)).Succeeds(t, "", "status"), "Nothing here needs you")

	guest := *server
	guest.User, guest.Passwd = name, "secret"
	_, err = admin.ExecContext(t.Context(), fmt.Sprintf("create user %s identified by 'secret'; grant select on %[1]s.* to %[1]s", name))
	require.NoError(t, err)
	require.Contains(t, command.With("DATABASE_URL="+guest.FormatDSN()).Succeeds(t, "", "status"), "Nothing here needs you")

	command.With(address("se:cr@et/", name)).Fails(t, "Access denied", "status")
	command.With(address(server.Passwd, "nothing")).Fails(t, "nothing", "status")
	command.With(address(server.Passwd, "")).Fails(t, "doesn't specify a database", "status")
}
