// Package parked is the unexported contract between package parking, the middleware and the stores.
package parked

import (
	"context"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These are the errors with which [Table.Park] declines an event.
var (
	ErrFull     = errors.New("parking is full")
	ErrTooLarge = errors.New("the message is too large to be parked")
	ErrClaimed  = errors.New("another delivery has processed the event")
)

// These errors say that there may be parked events which the role cannot see.
var (
	ErrClosed = errors.New("this role may not read the tables idempotency_parked and idempotency_parked_name; grant access")
	// ErrDenied comes from MySQL, which hides from such a user whether a table exists.
	ErrDenied = errors.New("the tables idempotency_parked and idempotency_parked_name are missing or closed to this user; run parking.Migrate or your migrations, or grant access")
)

// Store is a store that can park events.
type Store interface {
	ParkingTable() Table
}

// Table holds the parked events of one store. All methods are safe for concurrent use, and use the database's clock. A name is a
// valid subscriber ID.
type Table interface {
	Operator

	// Pool describes the connections of the store.
	Pool() Pool
	// Migrate creates the table, or brings it up to date.
	Migrate(ctx context.Context) error
	// Check fails if consumers cannot use the table.
	Check(ctx context.Context) error
	// Names describes all names under which a subscriber has ever run.
	Names(ctx context.Context) ([]Name, error)
	// HasClaims reports whether a subscriber has a claim.
	HasClaims(ctx context.Context, subscriberID string) (bool, error)

	// Serve leaves a sign of life, and mends what would keep a key closed for no reason.
	Serve(ctx context.Context, name string) error
	// ServeAll only leaves signs of life, with the same statements for any number of names. It waits for no lock, and returns the
	// names that need Serve instead. Running subscribers get a sign of life at each [ServeInterval].
	ServeAll(ctx context.Context, names []string) (skipped []string, err error)
	// Poll describes the events of all names, with one query.
	Poll(ctx context.Context) ([]Backlog, error)

	// Park returns nil if the event or a copy of it is stored durably. It waits for a transaction that holds the event's claim, so
	// roll back first. If the key has rows, the event is [Behind] them, whatever its failure says.
	Park(ctx context.Context, e Event, f Failure, limits Limits) error
	// Lease takes up to limit events that are [Retrying] and due, the longest due first. Each is the first of its key. An event
	// that [Leased.MayCrash] is only taken alone. If the answer to COMMIT is lost, Lease returns the events, which may have no lease.
	Lease(ctx context.Context, name string, limit int, lease time.Duration) ([]Leased, error)
	// Probe takes events of one group that are [Unavailable] and due, as Lease does. Groups take turns if afterGroup is the group of
	// the last probe.
	Probe(ctx context.Context, name, afterGroup string, limit int, lease time.Duration) ([]Leased, error)
	// ProbeRetrying is Probe for events that are [Retrying], are not due yet, and have not failed within d.
	ProbeRetrying(ctx context.Context, name, afterGroup string, limit int, d, lease time.Duration) ([]Leased, error)
	// Identify saves the event ID that a retry is about to claim, so that corrections and discards wait for that claim. A correction or a
	// new release can give a message another ID than its row has. If the row has changed or is gone, Identify returns fault.ErrCorrected.
	Identify(ctx context.Context, e Leased, eventID string, fingerprint []byte) error
	// Hold lets a lease end after d, so 0 releases the event. It does nothing after Reschedule.
	Hold(ctx context.Context, e Leased, d time.Duration) error
	// Content returns the stored message with at most maxBytes of each part, or nil if the event is gone.
	Content(ctx context.Context, id int64, maxBytes int) (*Content, error)
	// Reschedule saves another failure and ends the lease. If a person has corrected the event since e was read, it only ends the lease.
	Reschedule(ctx context.Context, e Leased, f Failure) error
	// Finish deletes an event. The next one of its key becomes due. If lease is positive, Finish takes and returns it. Calls
	// for one name may share a transaction.
	Finish(ctx context.Context, e Leased, lease time.Duration) (next *Leased, err error)
}

const (
	// ServeInterval is the time between two signs of life.
	ServeInterval = 10 * time.Second
	// ServeTimeout is how long a sign of life counts.
	ServeTimeout = time.Minute
)

// Pool is equal for all stores on one pool.
type Pool struct {
	ID any
	// Size is how many events may have a connection at once.
	Size int
}

// Name describes a name under which events are parked, or may be.
type Name struct {
	Name string
	// SubscriberID is that of one of its events, or "" if it has none.
	SubscriberID string
	// HasClaims reports whether a subscriber with the name as its ID has claims.
	HasClaims bool
	// Idle is the time since its last sign of life.
	Idle time.Duration
}

// Backlog says what there is to do for a name.
type Backlog struct {
	Name   string
	Events int64
	// IsDue reports whether the time for a retry has come, even if an instance already runs it. HasRetrying reports whether any event is
	// in the state [Retrying]. IsServed reports whether an instance has given a sign of life for the name within [ServeTimeout].
	IsDue, HasRetrying, IsServed bool
}

// State says what an event waits for. The values are stored.
type State string

// These are all states.
const (
	// Retrying waits for its next attempt.
	Retrying State = "retrying"
	// Unavailable waits for another service.
	Unavailable State = "unavailable"
	// Stuck waits for a person.
	Stuck State = "stuck"
	// Behind waits for an earlier event with its key.
	Behind State = "behind"
)

// Event is a message as it arrived, with what the middleware has found out about it.
type Event struct {
	Name string
	// Key may hold any bytes. If it is empty, only messages with the same event ID wait for this one.
	Key string
	// EventID is empty if the message has no valid one.
	SubscriberID, EventID string
	Fingerprint           []byte
	Topic                 string
	Message               *message.Message
	// Context holds the encoded [Notes].
	Context []byte
}

// Failure says why an event is parked, and how it goes on.
type Failure struct {
	// State is [Behind] if the gate was closed. If the key has drained since, the event is due at once.
	State State
	Error string
	// Service is the name of an unavailable service, or "". If it is set, it decides the group in place of Error.
	Service string
	// Delay is the time until the event is due.
	Delay time.Duration
	// Attempts counts all failed attempts so far, and Failures those that used up a retry.
	Attempts, Failures int
	// IsAside says that no event waits for this one, as after a conflict. That lasts as long as the event is parked.
	IsAside bool
	// DespiteClaim parks an event even if it has a committed claim, as a conflict has. Later failures must keep it.
	DespiteClaim bool
}

// Leased is an event that was taken for an attempt.
type Leased struct {
	Event
	ID                    int64
	Group                 string
	Attempts, Failures    int
	IsAside, DespiteClaim bool
	// IsCorrected reports whether the handler gets [Notes.Correction]. Package parking sets it when it decodes the notes.
	IsCorrected bool
	// Abandoned counts the leases in a row that have run out before this one.
	Abandoned int
	// Waited is the time since the event was parked. DueIn is positive if the event was taken before it was due.
	Waited, DueIn time.Duration
}

// MayCrash reports whether the event was under way in two crashes in a row. If others ran beside it again, they would share its blame.
func (e Leased) MayCrash() bool { return e.Abandoned >= 2 }

func (e Leased) isConflict() bool { return e.IsAside && e.DespiteClaim }

// Limits bound the events of one name, and of each of its keys. Zero sets no bound.
type Limits struct {
	Events, Bytes, KeyEvents, KeyBytes int64
}

// Gate asks a store's Claim whether the key or the event ID has a parked event. The store answers if it returns a transaction.
type Gate struct {
	// Table is where the event would be parked. A store on other tables does not answer.
	Table     Table
	Name, Key string
	// Retry is nil if the message comes from the broker. A retry is the first of its key, so the store checks its row instead.
	Retry *Leased

	IsAnswered, IsClosed bool
	// IsOutdated reports whether the row of Retry is gone, or has another payload or event ID. A lease cannot rule that out, because it
	// may end unnoticed. Corrections and discards wait for the claim, so the answer holds until the transaction ends.
	IsOutdated bool
}

type gateKey struct{}

// WithGate returns a context for Claim. A nil gate hides an outer one.
func WithGate(ctx context.Context, g *Gate) context.Context {
	return context.WithValue(ctx, gateKey{}, g)
}

// GateFrom returns nil if the claim has no gate.
func GateFrom(ctx context.Context) *Gate {
	g, _ := ctx.Value(gateKey{}).(*Gate)
	return g
}

type gatesKey struct{}

// WithGates returns a context for ClaimBatch. The map has the gate of each event ID that has one.
func WithGates(ctx context.Context, gates map[string]*Gate) context.Context {
	return context.WithValue(WithGate(ctx, nil), gatesKey{}, gates)
}

// GatesFrom returns the map of [WithGates], or nil.
func GatesFrom(ctx context.Context) map[string]*Gate {
	gates, _ := ctx.Value(gatesKey{}).(map[string]*Gate)
	return gates
}
