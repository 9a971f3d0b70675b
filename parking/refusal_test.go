package parking_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// hiding starts a handler that hides the error of a statement for event a1 while hides returns true.
func (s *shop) hiding(statement string, hides func() bool) instance {
	s.Helper()
	s.middleware = append(s.middleware, idempotency.WithRetries(3))
	s.exec("create table %s.account (name text primary key check (name <> '')); insert into %[1]s.account values ('ann')")
	broken := s.failing("a0", errBroken)
	return s.start(func(msg *message.Message) error {
		if msg.UUID == "a1" && hides() {
			_, err := s.store.DB().Exec(msg.Context(), strings.ReplaceAll(statement, "{schema}", s.schema))
			if err == nil {
				return errors.New("the statement should have failed")
			}
		}
		return broken(msg)
	})
}

const takenName = "insert into {schema}.account values ('ann')"

func TestRefusedCommandIsNeverExecutedLater(t *testing.T) {
	t.Parallel()
	for name, statement := range map[string]string{
		"Unique":    takenName,
		"Check":     "insert into {schema}.account values ('')",
		"Exception": "do $$ begin raise 'insufficient funds'; end $$",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t)
				var runs atomic.Int64

				s.hiding(statement, func() bool { return runs.Add(1) <= 4 }).ship.send("a1")
				<-time.After(10 * time.Second)

				require.Contains(t, s.awaitParked(parking.Stuck)[0].Error, "run the statement in a savepoint")
				require.EqualValues(t, 4, runs.Load())
				s.awaitEffects("ship", "")
			})
		})
	}
}

func TestImmediateRetriesCureAHiddenViolation(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		var runs atomic.Int64
		in := s.hiding(takenName, func() bool { return runs.Add(1) <= 3 })

		// The event has waited in the table, where other errors get no immediate retries.
		in.ship.send("a0", "a1")
		s.isFixed.Store(true)

		s.awaitEffects("ship", "a0 a1")
	})
}

func TestHiddenErrorThatAMigrationCuresKeepsItsRetries(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		s.hiding("select from {schema}.missing", func() bool { return !s.isFixed.Load() }).ship.send("a1")
		s.awaitParked(parking.Retrying)

		s.isFixed.Store(true)

		s.awaitEffects("ship", "a1")
	})
}
