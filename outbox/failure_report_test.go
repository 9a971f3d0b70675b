package outbox_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/testkit/await"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// newBrokenBroker returns a broker that rejects every message until repair is called.
func newBrokenBroker() (b *broker, repair func()) {
	var isRepaired atomic.Bool
	b = newBroker()
	b.refuse = func(*message.Message) error {
		if isRepaired.Load() {
			return nil
		}
		return errors.New("no queue")
	}
	return b, func() { isRepaired.Store(true) }
}

// savedFailures returns the IDs of the rows in the audit log. Each save has a new one.
func (s *service) savedFailures(t *testing.T) (ids []string) {
	t.Helper()
	require.NoError(t, s.pool.QueryRow(t.Context(), "select array_agg(id) from idempotency_change where action = 'outbox-failure'").Scan(&ids))
	return ids
}

func TestFailureIsSavedOnlyWithAllPrivileges(t *testing.T) {
	t.Parallel()
	for privileges, want := range map[string]int{"select, insert, delete": 1, "select, insert": 0, "insert, delete": 0} {
		t.Run(privileges, func(t *testing.T) {
			t.Parallel()
			pgtest.Simulate(t, func(t *testing.T) {
				s := setup(t)
				role, db := s.newRole(t)
				s.exec(t, "grant usage on schema "+s.schema+" to "+role)
				s.exec(t, "grant all on {table}, {table}_offset_seq to "+role)
				s.exec(t, "grant "+privileges+" on idempotency_change to "+role)
				uuids := s.publish(t, "1")
				to, repair := newBrokenBroker()

				s.instance(t, db).forward(t, to)
				<-time.After(3 * time.Second)

				require.Len(t, s.savedFailures(t), want)
				repair()
				require.Equal(t, uuids, to.uuids(t, 1))
			})
		})
	}
}

func TestManyFailingKeysShareOneSavedFailure(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		s.publish(t, make([]string, 20)...)
		to, _ := newBrokenBroker()

		start(t, s.newPublisher(t, to, outbox.WithKey(byUUID)))
		await.True(t, func() bool { return len(s.savedFailures(t)) == 1 })
		first := s.savedFailures(t)
		<-time.After(3 * time.Second)

		require.Equal(t, first, s.savedFailures(t))
	})
}

func TestLockedAuditLogDoesNotBlockForwarding(t *testing.T) {
	t.Parallel()
	s := setup(t)
	s.forward(t, newBroker())() // This records the owner.
	to, repair := newBrokenBroker()
	publisher := s.instance(t, openDB(t, pgtest.Pool(t, 1))).newPublisher(t, to)
	uuids := s.publish(t, "1")
	tx, err := s.pool.Begin(t.Context())
	require.NoError(t, err)
	defer func() { require.NoError(t, tx.Rollback(t.Context())) }()
	_, err = tx.Exec(t.Context(), "lock table idempotency_change")
	require.NoError(t, err)

	stop := start(t, publisher)
	await.True(t, func() (isWaiting bool) {
		const query = "select exists (select from pg_locks where relation = 'idempotency_change'::regclass and not granted)"
		require.NoError(t, tx.QueryRow(t.Context(), query).Scan(&isWaiting))
		return isWaiting
	})
	repair()

	require.Equal(t, uuids, to.uuids(t, 1))
	stop()
}

func TestLeftoverFailureIsDeletedAfterADatabaseError(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := setup(t)
		s.publish(t, "1")
		broken, _ := newBrokenBroker()
		stop := s.forward(t, broken)
		await.True(t, func() bool { return len(s.savedFailures(t)) == 1 })
		stop()

		s.exec(t, "alter table idempotency_change rename position to away")
		s.forward(t, newBroker())
		pass(outbox.LeftoverDelay + time.Second)
		require.Len(t, s.savedFailures(t), 1)

		s.exec(t, "alter table idempotency_change rename away to position")
		pass(outbox.LeftoverDelay)

		require.Empty(t, s.savedFailures(t))
	})
}
