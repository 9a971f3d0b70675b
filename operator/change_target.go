package operator

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/parking"
)

// target is the current state of whatever a change applies to. An action's prepare function sets
// the fields that it needs. This isn't an interface, because the actions and the confirmation page
// work with each type's own fields.
type target struct {
	// At most one of these is set. Record is an event's claim, and Parking counts all of a
	// handler's parked events.
	Record        *idempotency.Record
	Failure       *failure
	Call          *call
	Parked        *parkedEvent
	ParkedGroup   *parkedGroup
	FailedGroup   failureGroup
	Parking       *parking.Stats
	OutboxMessage *outboxMessage

	// Correction and keyQueue are set only together with Parked.
	Correction *correction
	keyQueue   *keyQueue

	// IsSkip is true if the target is an event that has no claim yet. If that event is parked,
	// Parked is set too.
	IsSkip bool

	// isHandler is true if the target is a handler to pause or resume.
	isHandler bool

	// pausedAt is the start of the pause that a resume would end.
	pausedAt time.Time
}

// Version identifies the target's current state, like an ETag. For a set of events, it's a token
// that selects the current members. It's never empty.
func (t *target) Version() string {
	// keyQueue and Correction must come before Parked, which is set along with them.
	switch {
	case t.ParkedGroup != nil:
		return t.ParkedGroup.Token
	case len(t.FailedGroup) > 0:
		return t.FailedGroup.token()
	case t.keyQueue != nil:
		return t.keyQueue.token
	case t.isHandler:
		return digestValues(t.pausedAt.UnixNano())
	case t.Record != nil:
		return digestValues(t.Record.ClaimedAt.UnixNano())
	case t.Failure != nil:
		return digestValues(t.Failure.FailedAt.UnixNano())
	case t.Call != nil:
		return digestValues(t.Call.BegunAt.UnixNano(), t.Call.Attempts, string(t.Call.Answer))
	case t.Correction != nil:
		return digest(t.Correction.before)
	case t.Parked != nil:
		return t.Parked.digest()
	case t.OutboxMessage != nil:
		return digestValues(t.OutboxMessage.Stamp)
	default:
		// There is no state to compare for retry-all, or for skipping an event that isn't parked.
		return digest(nil)
	}
}

func digestValues(values ...any) string {
	return digest(fmt.Append(nil, values...))
}

// digest returns a short hash that is safe to use in forms and on command lines.
func digest(data []byte) string {
	const digestBytes = 8

	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:digestBytes])
}
