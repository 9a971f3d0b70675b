package drivers_test

import (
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
