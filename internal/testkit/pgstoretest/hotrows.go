package pgstoretest

import (
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/logtest"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
)

// testHotRow lets eight events wait for a ninth, while others pass. Advisory locks stand for statements that are slow for another reason.
func testHotRow(t *testing.T, open Open) {
	log := logtest.Default()
	for name, test := range map[string]struct {
		statement string
		lines     int
	}{
		"Row":     {"update {schema}.total set n = n + 1", 1},
		"Parking": {"update {schema}.total as idempotency_parked_name set n = n + 1", 0},
		"Other":   {"select pg_advisory_xact_lock(hashtext('{schema}'))", 0},
	} {
		t.Run(name, func(t *testing.T) {
			s := setup(t, open, pgtest.Config(t, 11))
			s.execute(t, "create table {schema}.total as select 0 as n")
			require.NoError(t, s.requireNew(t, "done").Commit(t.Context(), nil))
			holder := s.requireNew(t, "holder")
			var waiters sync.WaitGroup
			errs := make([]error, 8)
			defer func() {
				require.NoError(t, holder.Rollback(t.Context()))
				waiters.Wait()
				require.NoError(t, errors.Join(errs...))
			}()
			require.NoError(t, s.handle(holder, test.statement))
			for i := range errs {
				tx := s.requireNew(t, fmt.Sprint(i))
				waiters.Go(func() { errs[i] = errors.Join(s.handle(tx, test.statement), tx.Rollback(t.Context())) })
			}
			await.Value(t, len(errs), func() int { return s.sessions(t, "Lock", "%"+s.Schema+"%") })

			s.repeat(t, "done", 900)
			require.Empty(t, log.With("same rows", s.Schema), "a burst was logged")

			// A session that wakes up to check for deadlocks isn't waiting at that moment. If a sample
			// catches that, the store starts counting again.
			await.Value(t, test.lines, func() int {
				s.repeat(t, "done", 400)
				return len(log.With("same rows", s.Schema))
			})
		})
	}
}
