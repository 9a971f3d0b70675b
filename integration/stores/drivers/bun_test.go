package drivers

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/uptrace/bun/driver/pgdriver"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/integration/internal/dbtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/rewritetest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
	"github.com/watermill-idempotency/idempotency/storetest"
)

func TestContractOfBun(t *testing.T) {
	t.Parallel()
	dbtest.SkipRepeat(t)
	storetest.Run(t, func(t *testing.T) storetest.Backend { return dbtest.Bun.Open(t).ForStoretest() })
}

// The middleware has no retries, so a second run shows that the database got the blame.
func TestErrorCodesOfEachDriverAreRead(t *testing.T) {
	t.Parallel()
	raise := func(code string) string { return "do $$ begin raise sqlstate '" + code + "'; end $$" }
	failOnce := func(statement string, wantRuns int) func(*testing.T, dbtest.Driver) {
		return func(t *testing.T, d dbtest.Driver) {
			runs := 0

			err := d.Open(t).Subscribe(t, func(ctx context.Context, db *sql.DB) error {
				if runs++; runs > 1 {
					return nil
				}
				return dbtest.ErrorOf(db.ExecContext(ctx, statement))
			})("1")

			require.Equal(t, wantRuns, runs, "%v", err)
			require.Equal(t, wantRuns == 1, err != nil, "%v", err)
		}
	}
	drivers.Only("PostgreSQL").RunEach(t, dbtest.Scenarios{
		"Deadlock":        failOnce(raise("40P01"), 2),
		"DiskFull":        failOnce(raise("53100"), 2),
		"StalePlan":       failOnce("prepare stale as select * from effect; alter table effect add extra int; execute stale", 2),
		"UniqueViolation": failOnce(raise("23505"), 1),
	})
}

// pgdriver closes its connection at the next statement. A second run would show that the database got the blame for that.
func TestBunClosingItsConnectionIsNotAnOutage(t *testing.T) {
	t.Parallel()
	runs := 0

	err := dbtest.Bun.Open(t).Subscribe(t, func(ctx context.Context, db *sql.DB) error {
		if runs++; runs == 1 {
			_, _ = db.ExecContext(ctx, "select from missing")
		}
		return nil
	})("1")

	require.ErrorContains(t, err, "the handler ignored its error")
}

// pgdriver closes its connection at the first statement after the violation, so later ones have other errors.
func TestHiddenViolationIsPermanentWithEachDriver(t *testing.T) {
	t.Parallel()
	const violate = "do $$ begin raise unique_violation; end $$"
	scenarios := make(dbtest.Scenarios)
	for later := range 3 {
		scenarios[fmt.Sprint(later, "LaterStatements")] = func(t *testing.T, d dbtest.Driver) {
			err := d.Open(t).Subscribe(t, func(ctx context.Context, db *sql.DB) error {
				_, _ = db.ExecContext(ctx, violate)
				for range later {
					_, _ = db.ExecContext(ctx, dbtest.WriteLabel)
				}
				return nil
			})("1")

			require.ErrorIs(t, err, idempotency.ErrPermanent)
		}
	}
	drivers.Only("PostgreSQL").RunEach(t, scenarios)
	drivers.Only("bun").Run(t, dbtest.Scenarios{"BeforeACommit": func(t *testing.T, d dbtest.Driver) {
		err := d.Open(t).Subscribe(t, func(ctx context.Context, db *sql.DB) error {
			tx, err := db.BeginTx(ctx, nil)
			require.NoError(t, err)
			_, _ = tx.ExecContext(ctx, violate)
			return tx.Commit()
		})("1")

		require.ErrorIs(t, err, idempotency.ErrPermanent)
	}})
}

func TestClaimOfBunEndsWithItsContext(t *testing.T) {
	t.Parallel()
	// Without a timeout, pgdriver itself waits for as long as the other claim is held.
	db := sql.OpenDB(pgdriver.NewConnector(pgdriver.WithDSN(pgtest.URL(t)), pgdriver.WithReadTimeout(0)))
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	b := sqltest.Open(t, db, sqlstore.PostgreSQL(), pgtest.Schema(t))
	holder := dbtest.Claim(t, b, dbtest.Event.EventID)
	defer func() { require.NoError(t, holder.Rollback(t.Context())) }()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	ended := claimAndWait(ctx, t, b.Store, b)

	cancel()

	require.ErrorIs(t, await.Receive(t, ended), context.Canceled)
	require.Equal(t, 1, db.Stats().InUse, "only the holder has a connection")
}

// withoutLevels hides BeginTx. database/sql then refuses every isolation level, as pgdriver 1.2.3 does.
func withoutLevels(conn driver.Conn) driver.Conn {
	type oldConn interface {
		driver.Conn
		driver.ExecerContext
		driver.QueryerContext
	}
	return struct{ oldConn }{conn.(oldConn)}
}

func TestStoreNeedsNoIsolationLevelOfTheDriver(t *testing.T) {
	t.Parallel()
	db := sql.OpenDB(rewritetest.Wrap(pgdriver.NewConnector(pgdriver.WithDSN(pgtest.URL(t))), withoutLevels))
	t.Cleanup(func() { require.NoError(t, db.Close()) })

	b := sqltest.Open(t, db, sqlstore.PostgreSQL(), pgtest.Schema(t))

	require.NoError(t, dbtest.Claim(t, b, "1").Commit(t.Context(), nil))
}
