package availability_test

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/availabilitytest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/manualtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// TestPrivileges runs a service whose role has the privileges in the guide and no others.
func TestPrivileges(t *testing.T) {
	t.Parallel()
	grants := manualtest.Block(t, "sql", "create role", "grant select")
	for name, newStore := range availabilitytest.Stores {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := pgtest.Config(t, 1).ConnConfig
			config.Database = pgtest.Database(t, "")
			newStore(t, config.Copy())
			db := stdlib.OpenDB(*config)
			require.NoError(t, outbox.Migrate(t.Context(), db))
			require.NoError(t, db.Close())
			role, owner := config.Database, config.Copy()
			dropRoleLater(t, owner, role)
			availabilitytest.ExecuteOn(t, owner, strings.ReplaceAll(grants, "shipping", role))

			config.RuntimeParams["role"] = role
			use(t, newStore(t, config), name)
		})
	}
}

// TestRotatingLoginRoles sets up two logins as the guide says. The second must be able to use the tables that the
// first has created.
func TestRotatingLoginRoles(t *testing.T) {
	t.Parallel()
	recipe := manualtest.Block(t, "sql", "create role shipping_login")

	for name, newStore := range availabilitytest.Stores {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			admin := pgtest.Config(t, 1).ConnConfig
			admin.Database = pgtest.Database(t, "")
			group := admin.Database
			availabilitytest.ExecuteOn(t, admin, "create role "+group+"; grant all on schema public to "+group)
			dropRoleLater(t, admin, group)

			logIn := func(login string) idempotency.Store {
				names := strings.NewReplacer("shipping_login", login, "shipping", group)
				availabilitytest.ExecuteOn(t, admin, names.Replace(recipe)+"alter role "+login+" password 'test'")
				dropRoleLater(t, admin, login)

				config := admin.Copy()
				config.User = login
				config.Password = "test"
				return newStore(t, config)
			}

			logIn(group + "_old")
			use(t, logIn(group+"_new"), name)
		})
	}
}

// dropRoleLater drops a role when the test ends, since roles outlive the test's database.
func dropRoleLater(t *testing.T, admin *pgx.ConnConfig, role string) {
	t.Helper()
	t.Cleanup(func() { availabilitytest.ExecuteOn(t, admin, "drop owned by "+role+"; drop role "+role) })
}
