package olddriver

import (
	"database/sql"
	"fmt"
	"os"
	"reflect"
	"testing"

	"github.com/go-sql-driver/mysql"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
	"github.com/watermill-idempotency/idempotency/internal/testkit/sqltest"
	"github.com/watermill-idempotency/idempotency/sqlstore"
)

func TestErrorsWithoutState(t *testing.T) {
	_, hasState := reflect.TypeFor[mysql.MySQLError]().FieldByName("SQLState")
	require.False(t, hasState, "the driver is too new")
	config, err := mysql.ParseDSN(os.Getenv("IDEMPOTENCY_MYSQL_URL"))
	require.NoError(t, err)
	db, err := sql.Open("mysql", config.FormatDSN())
	require.NoError(t, err)
	b, ctx := sqltest.Open(t, db, sqlstore.MySQL(), config.DBName), t.Context()
	claim := idempotency.Claim{Key: idempotency.Key{SubscriberID: "shipping", EventID: "1"}}

	for want, numbers := range map[idempotency.Fault][]int{
		idempotency.FaultDatabase: {1037, 1040, 1047, 1053, 1205, 1213, 1461, 1637, 1792, 3101},
		idempotency.FaultUnclear:  {1878, 3024},
		idempotency.FaultHandler:  {1062, 1146, 1406},
	} {
		for _, number := range numbers {
			tx, _, err := b.Claim(ctx, claim)
			require.NoError(t, err)
			err = sqltest.Execute(fmt.Sprint("signal sqlstate '45000' set mysql_errno = ", number))(ctx, tx.Raw())
			require.NoError(t, tx.Rollback(ctx))
			require.Equal(t, want, tx.Fault(err), "%v", err)
		}
	}
	_, err = db.ExecContext(ctx, "delete from nothing")
	require.True(t, sqlstate.SuggestsDirtySession(err))

	tx, _, err := b.Claim(ctx, claim)
	require.NoError(t, err)
	require.NoError(t, b.Write(ctx, tx.Raw(), "label"))
	require.NoError(t, tx.Commit(ctx, nil))
	_, duplicate, err := b.Claim(ctx, claim)
	require.NoError(t, err)
	require.NotNil(t, duplicate)
}
