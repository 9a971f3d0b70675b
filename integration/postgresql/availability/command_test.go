package availability_test

import (
	"fmt"
	"testing"

	"github.com/watermill-idempotency/idempotency/internal/testkit/commandtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

// Each run of the command gets a session of the server that earlier runs have used.
func TestCommandBehindPgBouncer(t *testing.T) {
	t.Parallel()
	direct := pgtest.Config(t, 1).ConnConfig
	database := pgtest.Database(t, "")
	pooler, _ := startPgBouncer(t, direct)
	url := func(address string) string {
		return fmt.Sprintf("postgres://%s:%s@%s/%s?sslmode=disable", direct.User, direct.Password, address, database)
	}
	db := commandtest.OpenDB(t, "pgx", url(fmt.Sprint(direct.Host, ":", direct.Port)))
	command := commandtest.Build(t).With("DATABASE_URL=" + url(pooler))

	command.CheckAll(t, db, sqlstore.PostgreSQL(), "now() - interval '1 hour'")

	command.Succeeds(t, "", "migrate")
	command.Succeeds(t, "", "export", "ship")
}
