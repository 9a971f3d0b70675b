package parking_test

import (
	"context"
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

const takenName = "insert into {schema}.account values ('ann')"

// command is a handler for event a1 that hides the errors of its statements.
type command struct {
	statements []string
	// next is a last statement whose error the handler returns.
	next string
	// refusals is the number of runs in which the handler executes these statements. Later runs succeed.
	refusals int64
	retries  int

	runs atomic.Int64
}

func (c *command) start(s *shop) instance {
	s.Helper()
	s.middleware = append(s.middleware, idempotency.WithRetries(c.retries))
	s.exec("create table %s.account (name text primary key check (name <> '')); insert into %[1]s.account values ('ann')")
	execute := func(ctx context.Context, statement string) error {
		_, err := s.store.DB().Exec(ctx, strings.ReplaceAll(statement, "{schema}", s.schema))
		return err
	}
	return s.start(func(msg *message.Message) error {
		if msg.UUID != "a1" || c.runs.Add(1) > c.refusals {
			return s.failing("a0", errBroken)(msg)
		}
		for _, statement := range c.statements {
			_ = execute(msg.Context(), statement)
		}
		if c.next == "" {
			return nil
		}
		return execute(msg.Context(), c.next)
	})
}

func TestRefusedCommandIsNeverExecutedLater(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]*command{
		"Unique":           {statements: []string{takenName}},
		"Check":            {statements: []string{"insert into {schema}.account values ('')"}},
		"Exception":        {statements: []string{"do $$ begin raise 'insufficient funds'; end $$"}},
		"BeforeAnAuditRow": {statements: []string{takenName}, next: "insert into {schema}.account values ('audit')"},
		"AfterOtherTrouble": {
			statements: []string{"savepoint busy", "do $$ begin raise lock_not_available; end $$", "rollback to savepoint busy", takenName},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t, parking.WithBackoff(time.Second, time.Second))
				c.retries, c.refusals = 3, 4

				c.start(s).ship.send("a1")
				<-time.After(10 * time.Second)

				require.Contains(t, s.awaitParked(parking.Stuck)[0].Error, "use WithStatementRollback")
				require.EqualValues(t, 4, c.runs.Load())
				s.awaitEffects("ship", "")
			})
		})
	}
}

func TestImmediateRetriesCureAHiddenViolation(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]*command{
		"WithRetries":    {statements: []string{takenName}, retries: 3, refusals: 3},
		"WithoutRetries": {statements: []string{takenName}, retries: 0, refusals: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := newShop(t)

				// The event waits in the table, where other errors get no immediate retries.
				c.start(s).ship.send("a0", "a1")
				s.isFixed.Store(true)

				s.awaitEffects("ship", "a0 a1")
			})
		})
	}
}

func TestHiddenErrorThatAMigrationCuresKeepsItsRetries(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)

		(&command{statements: []string{"select from {schema}.missing"}, refusals: 5}).start(s).ship.send("a1")

		s.awaitEffects("ship", "a1")
	})
}
