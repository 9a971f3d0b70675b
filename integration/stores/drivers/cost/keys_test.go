package cost

import (
	"testing"

	"github.com/watermill-idempotency/idempotency/integration/internal/costtest"
)

// The meter uses lib/pq's unnamed statements, so PostgreSQL plans each one with its arguments, as
// it does behind PgBouncer.
func TestCostOfNewHandler(t *testing.T) {
	t.Parallel()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		costtest.NewHandler(t, meterPostgreSQL)
	})
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		costtest.NewHandler(t, meterSQLite)
	})
}

func TestCostOfHistory(t *testing.T) {
	t.Parallel()
	t.Run("PostgreSQL", func(t *testing.T) {
		t.Parallel()
		costtest.History(t, meterPostgreSQL)
	})
	t.Run("SQLite", func(t *testing.T) {
		t.Parallel()
		costtest.History(t, meterSQLite)
	})
}
