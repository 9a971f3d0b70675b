package sqlstate_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/sqlstate"
)

type sqliteError struct{ Code int }

func (e sqliteError) Error() string { return fmt.Sprint("code ", e.Code) }

func TestJoinedErrorOfSQLite(t *testing.T) {
	t.Parallel()
	full := fmt.Errorf("insert: %w", errors.Join(errors.New("close"), errors.Join(sqliteError{13})))

	require.Equal(t, idempotency.FaultDatabase, sqlstate.SQLiteFault(full))
}
