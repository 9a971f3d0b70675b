package scratch

import (
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/idempotencytest/internal/proxy"
)

func TestClosingTheDatabaseUnregistersItsInstances(t *testing.T) {
	t.Parallel()

	// The instance never connects, so the real driver needs no implementation.
	driverName := rand.Text()
	sql.Register(driverName, struct{ driver.Driver }{})
	db := &sqlite{driverName: driverName, dir: t.TempDir()}
	instance, err := db.StartProxy(proxy.NewRecorder(nil))
	require.NoError(t, err)
	wrapper, err := proxy.DriverFor(driverName, splitSQLiteDSN)
	require.NoError(t, err)

	instance.Close()
	_, err = wrapper.Open(instance.DSN)
	require.ErrorIs(t, err, errSQLiteIO)

	require.NoError(t, db.Close())
	_, err = wrapper.Open(instance.DSN)
	isRegistered := errors.Is(err, errSQLiteIO)
	require.False(t, isRegistered)
}
