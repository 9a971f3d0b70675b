package parking_test

import (
	"errors"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/testkit/pgtest"
	"github.com/watermill-idempotency/idempotency/parking"
)

// If the event went back to the table first, its next retry would be skipped as a duplicate.
func TestRetryWaitsUntilItsCommittedClaimIsDeleted(t *testing.T) {
	t.Parallel()
	pgtest.Simulate(t, func(t *testing.T) {
		s := newShop(t)
		in := s.start(func(msg *message.Message) error {
			if !s.isFixed.Load() {
				return idempotency.Permanent(errBroken)
			}

			tx, err := idempotency.TxFromContext[pgx.Tx](msg.Context())
			if err == nil {
				_, err = tx.Conn().Exec(msg.Context(), "commit")
			}
			return errors.Join(err, errBroken)
		})
		in.ship.send("a1")
		s.exec(`create function %[1]s.fail() returns trigger language plpgsql as $$ begin raise lock_not_available; end $$;
			create trigger fail before delete on %[1]s.idempotency_claim for each row execute function %[1]s.fail()`)
		s.isFixed.Store(true)

		s.retry(s.awaitParked(parking.Stuck)[0])
		<-time.After(8 * time.Second)
		s.exec("drop function %s.fail cascade")

		require.Contains(t, s.awaitParked(parking.Stuck)[0].Error, "replaying the event will repeat the writes that the handler already committed")
		s.awaitEffects("ship", "a1")
	})
}
