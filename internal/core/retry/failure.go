package retry

import (
	"time"

	"github.com/watermill-idempotency/idempotency/internal/fault"
)

// Failure describes a failed attempt.
type Failure struct {
	// Fault says who appears to have caused Err, judging by this attempt alone.
	Fault fault.Kind
	Err   error

	Attempt    int
	Took       time.Duration
	IsDeadlock bool

	// IsSlowDeadlock reports whether the database took a long time to detect the deadlock, as
	// PostgreSQL does.
	IsSlowDeadlock bool
}

// Situation describes the state of a delivery at the moment of a decision.
type Situation struct {
	// IsContextDone reports whether the delivery's context is done, for any reason.
	IsContextDone bool

	// IsRecalled reports whether the context is done because the broker wants the message back.
	IsRecalled bool

	// IsAckedEarly reports whether an ack has ruled out a redelivery.
	IsAckedEarly bool

	// IsNacked reports whether the message has already gone back to the broker.
	IsNacked bool

	// IsNested reports whether this handler was called by another one that is still running.
	IsNested bool

	// CanPark reports whether the subscriber has parking.
	CanPark bool

	// IsParkedRetry reports whether the message came from the parking table rather than the broker.
	IsParkedRetry bool

	// HasUnsavedResult reports whether ending the delivery would lose information: the result of an
	// external call, or the chance to learn whether a COMMIT succeeded.
	HasUnsavedResult bool

	// SpentRetries counts the retries that earlier deliveries of the event have used up.
	SpentRetries int
}

// Session describes what happened to the connection of a failed transaction.
type Session struct {
	// IsLost reports whether the connection broke.
	IsLost bool

	// IsWitnessed reports whether a second connection, the witness, was being monitored.
	IsWitnessed bool

	// IsWitnessLost reports whether the witness broke too, which points to an outage.
	IsWitnessLost bool

	// IsCommitUnknown reports whether COMMIT got no response.
	IsCommitUnknown bool
}
