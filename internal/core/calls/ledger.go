package calls

import (
	"context"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// Ledger is the part of a store that records calls. The root package documents it as CallLedger.
// An error that matches fault.ErrPermanent means that the data can never be stored.
type Ledger interface {
	// BeginCall asks for permission to make a call. The ledger either saves the intent and returns
	// a nil record, or refuses by returning the existing record.
	BeginCall(ctx context.Context, intent Intent) (*Record, error)

	// EndCall saves the call's response unless there already is one, and returns the saved
	// response. A nil response deletes the record, unless an earlier attempt may have been
	// executed, or releases it if the intent has a FailedHolder.
	EndCall(ctx context.Context, intent Intent, response []byte) ([]byte, error)

	// WasBegun reports whether the call has a record.
	WasBegun(ctx context.Context, id ID) (bool, error)
}

// ID identifies a call by its name and operation key. It must stay convertible to the root
// package's CallID.
type ID struct {
	Name string
	Key  string
}

// String returns the ID as it appears in logs and errors.
func (id ID) String() string {
	return id.Name + "/" + id.Key
}

// Intent is what a ledger saves before a call is made. The root package documents the fields at
// CallIntent.
type Intent struct {
	ID

	Request []byte
	Holder  string
	Timeout time.Duration
	Repeat  time.Duration

	Event       event.Key
	OrderingKey string

	FailedHolder string
}

// Record is what a ledger knows about a call. The root package documents the fields at CallRecord.
type Record struct {
	Request    []byte
	Answer     []byte
	IsUnderWay bool
}
