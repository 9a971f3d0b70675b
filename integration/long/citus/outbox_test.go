package citus_test

import (
	"database/sql"
	"fmt"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/integration/internal/killtest"
	"github.com/watermill-idempotency/idempotency/outbox"
)

const createNumbers = "create table number (n int); grant select, insert on number to public"

// In a handler, the trigger of the claims would hide a missing one of the outbox. So this test publishes outside of handlers. A
// serialization failure on the coordinator takes the place of a crash between the two commits.
func TestFailedCommitLeavesNoRowWithoutItsMessage(t *testing.T) {
	for followsGuide, rows := range map[bool]int{true: 0, false: len(outboxes)} {
		t.Run(fmt.Sprint("followsGuide=", followsGuide), func(t *testing.T) {
			c := newCluster(t, "sqlstore", followsGuide)
			c.Exec(c.admin, createNumbers)
			p := c.service.open(t.Context(), watermill.NopLogger{})
			defer p.close()

			for _, box := range p.boxes {
				c.publishAndFailCommit(p.db, box, message.NewMessage("L-1", nil))
			}

			require.Equal(t, rows, c.Count(c.admin, "select count(*) from effect"))
		})
	}
}

func TestFailedCommitLeavesNoRowWithoutItsDelayedMessage(t *testing.T) {
	c := newCluster(t, "sqlstore", true)
	c.Exec(c.admin, createNumbers)
	db := c.Open("pgx", c.service.Address)

	for _, name := range outboxes {
		box := killtest.Must(outbox.New(t.Context(), db, outbox.WithName(name), outbox.WithDelays()))
		msg := message.NewMessage("L-1", nil)
		delay.Message(msg, delay.For(time.Hour))
		c.publishAndFailCommit(db, box, msg)
	}

	require.Zero(t, c.Count(c.admin, "select count(*) from effect"))
}

func TestDelaysAreRefusedWithoutTheTrigger(t *testing.T) {
	c := newCluster(t, "sqlstore", true)
	c.Exec(c.admin, "drop trigger two_phase on idempotency_outbox_delayed")

	_, err := outbox.New(t.Context(), c.admin, outbox.WithDelays())

	require.ErrorContains(t, err, "idempotency_outbox_delayed separately")
}

// publishAndFailCommit writes a row on a worker and publishes msg, in a transaction that the
// coordinator refuses to commit.
func (c cluster) publishAndFailCommit(db *sql.DB, box *outbox.Outbox, msg *message.Message) {
	const takeNumber = "insert into number select count(*) from number"

	tx := killtest.Must(db.BeginTx(c.Context(), &sql.TxOptions{Isolation: sql.LevelSerializable}))
	killtest.Must(tx.ExecContext(c.Context(), "insert into effect (event_key) values (1);"+takeNumber))
	msg.SetContext(outbox.InTx(c.Context(), tx))
	require.NoError(c, box.Publish("labels", msg))

	c.Exec(c.admin, "begin isolation level serializable;"+takeNumber+"; commit")
	require.ErrorContains(c, tx.Commit(), "40001")
}
