package logs_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/core/logs"
)

func TestLabelsKeepTheirReleasedValues(t *testing.T) {
	t.Parallel()
	for label, released := range map[logs.Label]string{
		logs.UnknownRollbackID:      "WithStatementRollback names a subscriber ID that no handler has",
		logs.UnknownIsolatedID:      "WithIsolation names a subscriber ID that no handler has",
		logs.CannotPause:            "WithPause cannot find a handler, which therefore ignores pauses",
		logs.CompetingHandlers:      "two handlers compete in one consumer group or queue, so each gets only a part of the events",
		logs.ReplacedObserver:       "one observer has replaced another, which gets no results",
		logs.OneByOne:               "the batch handler gets its events one by one",
		logs.BatchWithoutMiddleware: "the batch handler has no middleware, so it may process an event twice",
		logs.EarlyAck:               "message acked before its transaction committed",
		logs.LostByEarlyAck:         "event lost, because its message was acked before it was processed",
		logs.InnerRetry:             "middleware.Retry runs inside the transaction and may commit the writes of a failed run",
		logs.SelfWait:               "handler waits for itself",
		logs.UnusedTx:               "no handler has used the event's transaction yet",
		logs.NoContext:              "statement ran without the message's context, outside the event's transaction",
		logs.OtherStore:             "handler wrote through the DB of another store, so a retry repeats that write",
		logs.TooLate:                "statement or message was refused, because its handler had returned, and the event counts as processed",
		logs.GuessedSerializable:    "events now run as Serializable, which can repeat and deadlock their handler",
		logs.IgnoredLimits:          "limits on store.DB() are ignored",
		logs.MissingSchema:          "a missing schema of the search path will hide the table once it exists",
		logs.CitusTrigger:           "the trigger for Citus fails each insert of this role",
		logs.OutboxKeyPanic:         "the function of outbox.WithKey panicked, so such messages share one ordering key",
		logs.OutboxWithoutLease:     "outbox cannot take its lease, so each instance may publish each message",
		logs.OutboxPublishers:       "outbox has two publishers, and each gets some of its messages",
		logs.OutboxDatabase:         "outbox stored messages in another database",
		logs.ParkedAndLeftOut:       "parking: a handler that is left out has parked events, and later events overtake them",
		logs.CannotPark:             "parking: a message cannot be parked, so later events may overtake it",
		logs.RetryWithoutTx:         "parking: a retry has no transaction of watermill-sql",
		logs.ParkingKeyPanic:        "parking: the function of WithKey panicked, so the event has the empty ordering key",
		logs.SharedSubscriber:       "parking: two handlers read one topic through one subscriber, so each gets only a part of the events",
		logs.CoarseOrderingKey:      "parking: unrelated events may wait behind a failed one",

		logs.StoreLacks(logs.NoOperator):                                       "the store lacks Operator (no retention, and no recovery of stored messages)",
		logs.StoreLacks(logs.NoOperator, logs.NoCallLedger):                    "the store lacks Operator (no retention, and no recovery of stored messages), CallLedger (no Call.Once)",
		logs.StoreLacks(logs.NoOperator, logs.NoCallLedger, logs.NoFailureLog): "the store lacks Operator (no retention, and no recovery of stored messages), CallLedger (no Call.Once), FailureLog (no saved errors)",
		logs.StoreLacks(logs.NoOperator, logs.NoFailureLog):                    "the store lacks Operator (no retention, and no recovery of stored messages), FailureLog (no saved errors)",
	} {
		require.Equal(t, released, string(label))
	}
}

func TestLabelDoesNotDependOnTheLine(t *testing.T) {
	t.Parallel()
	const line = "idempotency: other words; other advice"

	require.Equal(t, line, logs.RecordMistake(logs.EarlyAck, line))

	require.Equal(t, []string{string(logs.EarlyAck)}, logs.Mistakes())
}
