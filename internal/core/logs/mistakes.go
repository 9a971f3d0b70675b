package logs

import (
	"slices"
	"strings"
	"sync"
)

// Label names a mistake in the metric idempotency_wiring_mistake. Users match it in their alerts, so a released value never changes.
type Label string

// These labels have no variable part. OneByOne stands for both a wrong wiring and a store that cannot claim batches.
const (
	LateInstall            Label = "Install has no effect after router.Run"
	UnknownIsolatedID      Label = "WithIsolation names a subscriber ID that no handler has"
	CannotPause            Label = "WithPause cannot find a handler, which therefore ignores pauses"
	CompetingHandlers      Label = "two handlers compete in one consumer group or queue, so each gets only a part of the events"
	ReplacedObserver       Label = "one observer has replaced another, which gets no results"
	OneByOne               Label = "the batch handler gets its events one by one"
	BatchWithoutMiddleware Label = "the batch handler has no middleware, so it may process an event twice"
	EarlyAck               Label = "message acked before its transaction committed"
	LostByEarlyAck         Label = "event lost, because its message was acked before it was processed"
	InnerRetry             Label = "middleware.Retry runs inside the transaction and may commit the writes of a failed run"
	SelfWait               Label = "handler waits for itself"
	ByteOrderMark          Label = "a byte order mark changes the ID of a CloudEvent, so repeats may be processed twice"
	OuterTx                Label = "other middleware has a transaction open that commits after the claim, so a crash can lose the event"
	UnusedTx               Label = "no handler has used the event's transaction yet"
	NoContext              Label = "statement ran without the message's context, outside the event's transaction"
	KeptConn               Label = "a Conn or Tx was first used without the message's context, so a retry repeats its writes"
	OtherStore             Label = "handler wrote through the DB of another store, so a retry repeats that write"
	NoMessageContext       Label = "message was published without the handler's context, so it leaves before the commit"
	RefusedWithoutContext  Label = "outbox refused a message without the handler's context"
	TooLate                Label = "statement or message was refused, because its handler had returned, and the event counts as processed"
	RefusedMessage         Label = "outbox refused a message, and its handler went on without it"
	RefusedStatement       Label = "statement or transaction was refused, and its handler went on without it"
	SameOutgoingID         Label = "two messages of one event have the same topic and event ID, so a consumer takes only one"
	RepublishedEvent       Label = "handler published its own event ID to its own topic, where it is skipped as a duplicate or refused"
	OverlappingTx          Label = "a rollback also undid a committed transaction inside it"
	GuessedSerializable    Label = "events now run as Serializable, which can repeat and deadlock their handler"
	NoIsolation            Label = "no default isolation level is named, so handlers may run again as Serializable and deadlock"
	IgnoredLimits          Label = "limits on store.DB() are ignored"
	MissingSchema          Label = "a missing schema of the search path will hide the table once it exists"
	CitusTable             Label = "Citus commits this table apart from your rows, so a crash can repeat an event or lose a message"
	CitusTrigger           Label = "the trigger for Citus fails each insert of this role"
	OutboxKeyPanic         Label = "the function of outbox.WithKey panicked, so such messages share one ordering key"
	OutboxWithoutLease     Label = "outbox cannot take its lease, so each instance may publish each message"
	OutboxPublishers       Label = "outbox has two publishers, and each gets some of its messages"
	OutboxDatabase         Label = "outbox stored messages in another database"
	ParkedAndLeftOut       Label = "parking: a handler that is left out has parked events, and later events overtake them"
	CannotPark             Label = "parking: a message cannot be parked, so later events may overtake it"
	RetryWithoutTx         Label = "parking: a retry has no transaction of watermill-sql"
	ParkingKeyPanic        Label = "parking: the function of WithKey panicked, so the event has the empty ordering key"
	SharedSubscriber       Label = "parking: two handlers read one topic through one subscriber, so each gets only a part of the events"
	CoarseOrderingKey      Label = "parking: unrelated events may wait behind a failed one"
)

// UnusedID returns the label for a message that has a better ID than its UUID. found is that of event.UnusedID.
func UnusedID(found string) Label {
	return Label("using the UUID although the message has " + found + ", so repeats may be processed twice")
}

// NoOperator returns the label for a store that cannot purge. It names the other interfaces that the store lacks.
func NoOperator(hasLedger, hasFailureLog bool) Label {
	label := Label("the store lacks Operator (no retention, and no recovery of stored messages)")
	if !hasLedger {
		label += ", CallLedger (no Call.Once)"
	}
	if !hasFailureLog {
		label += ", FailureLog (no saved errors)"
	}
	return label
}

// mistakes belongs to the process, because stores and outboxes find some before any middleware exists.
var mistakes struct {
	sync.Mutex
	labels []string
}

// Mistake notes a mistake in the wiring, and returns its log line unchanged. Keep the label in the line, because people search for it.
//
// An alert then fires until the process ends. So do not use Mistake for trouble that passes, or for a line that is usual in correct programs.
func Mistake(label Label, line string) string {
	mistakes.Lock()
	defer mistakes.Unlock()
	if i, isKnown := slices.BinarySearch(mistakes.labels, string(label)); !isKnown {
		mistakes.labels = slices.Insert(mistakes.labels, i, string(label))
	}
	return line
}

// MistakeOfSubscriber is the MistakeFunc of package contract. Earlier releases of the brokers' modules pass a whole line, whose label
// ends at the semicolon.
func MistakeOfSubscriber(text string) string {
	label, _, _ := strings.Cut(strings.TrimPrefix(text, "idempotency: "), ";")
	return Mistake(Label(label), text)
}

// Mistakes returns the sorted labels that [Mistake] has noted.
func Mistakes() []string {
	mistakes.Lock()
	defer mistakes.Unlock()
	return slices.Clone(mistakes.labels)
}
