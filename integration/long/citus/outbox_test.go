package citus_test

import (
	"database/sql"
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

// In a handler, the trigger of the claims would hide a missing one of the outbox. So this test publishes outside of handlers. A
// serialization failure on the coordinator takes the place of a crash between the two commits.
func TestFailedCommitLeavesNoRowWithoutItsMessage(t *testing.T) {
	const takeNumber = "insert into number select count(*) from number"
	for followsGuide, rows := range map[bool]int{true: 0, false: len(outboxes)} {
		t.Run(fmt.Sprint("followsGuide=", followsGuide), func(t *testing.T) {
			c := newCluster(t, "sqlstore", followsGuide)
			c.Exec(c.admin, "create table number (n int); grant select, insert on number to public")
			p := c.service.open(t.Context(), watermill.NopLogger{})
			defer p.close()

			for _, box := range p.boxes {
				tx := killtest.Must(p.db.BeginTx(t.Context(), &sql.TxOptions{Isolation: sql.LevelSerializable}))
				killtest.Must(tx.ExecContext(t.Context(), "insert into effect (event_key) values (1);"+takeNumber))
				require.NoError(t, box.Publish("labels", message.NewMessageWithContext(outbox.InTx(t.Context(), tx), "L-1", nil)))
				c.Exec(c.admin, "begin isolation level serializable;"+takeNumber+"; commit")
				require.ErrorContains(t, tx.Commit(), "40001")
			}

			require.Equal(t, rows, c.Count(c.admin, "select count(*) from effect"))
		})
	}
}
