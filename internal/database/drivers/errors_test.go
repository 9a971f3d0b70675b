package drivers_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

type invoice struct {
	Number string
	Code   string
}

type invoiceError struct {
	*invoice
}

func (invoiceError) Error() string {
	return "no invoice"
}

func TestErrorThatEmbedsANilPointerHasNoCode(t *testing.T) {
	t.Parallel()
	err := invoiceError{invoice: nil}

	number, _ := drivers.MySQLCode(err)

	require.Zero(t, number)
	require.Zero(t, drivers.SQLiteCode(err))
}

// oldPQError has the only accessor that lib/pq's errors had before v1.10.6.
type oldPQError map[byte]string

func (oldPQError) Error() string            { return "pq" }
func (e oldPQError) Get(letter byte) string { return e[letter] }

func TestErrorOfAnOldPQIsRead(t *testing.T) {
	t.Parallel()
	err := fmt.Errorf("claim: %w", oldPQError{'C': "57014", 'R': "ProcessInterrupts"})

	require.Equal(t, "57014", drivers.PostgreSQLState(err))
	require.Equal(t, "ProcessInterrupts", drivers.PostgreSQLRoutine(err))
	require.False(t, drivers.ClosesAfter(err), "only bun's driver closes the connection")
}
