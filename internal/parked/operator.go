package parked

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// DiscardedPrefix begins the topic in the claim of a discarded event.
const DiscardedPrefix = event.DiscardedPrefix

// These errors say that the person has to do something else. After ErrChanged, they have to look again.
var (
	ErrDeclined = errors.New("nothing was changed")
	ErrChanged  = fmt.Errorf("%w: it has changed since you looked; check it again", ErrDeclined)
)

// Operator is the part of a [Table] for people. Package parking documents the methods and types that it exports.
type Operator interface {
	Stats(ctx context.Context) ([]Stats, error)
	Groups(ctx context.Context, limit int) ([]Group, error)
	List(ctx context.Context, q Query) ([]Summary, error)
	Content(ctx context.Context, id int64, maxBytes int) (*Content, error)
	Retry(ctx context.Context, s Selection) (int64, error)
	Discard(ctx context.Context, s Selection) (int64, error)

	// Correct stores a payload beside the original. The event becomes due, unless it waits behind another.
	Correct(ctx context.Context, c Correction) error
	// Errors returns up to limit different errors of the events that the token of a group stands for.
	Errors(ctx context.Context, token string, limit int) (Errors, error)
	// Progress counts the events of a name that were parked before since, which is an earlier [Progress.Now].
	Progress(ctx context.Context, name string, since int64) (Progress, error)
}

// Selection holds either IDs, the token of a group, or a name.
type Selection struct {
	IDs         []int64
	Token, Name string
}

// Correction is a new payload for a parked event.
type Correction struct {
	Name string
	ID   int64
	// Payload is not empty. Replaces is the payload that the person has seen, which may be an earlier correction.
	Payload, Replaces []byte
}

// Progress says how far the retries since a moment have got.
type Progress struct {
	// Now is the database's time in microseconds.
	Now int64
	// Due counts the events whose attempt is due or running, and Failed those that have failed since the moment.
	Due, Failed int64
}

// Stats converts to parking.Stats.
type Stats struct {
	Name                                 string
	Events, Bytes                        int64
	Retrying, Unavailable, Stuck, Behind int64
	Oldest, OldestStuck                  time.Time
	ServedAt                             time.Time
	IsServed, IsFull                     bool
}

// Group converts to parking.Group.
type Group struct {
	Name, ID, Token                    string
	Error                              string
	First                              int64
	Events, Unavailable, Stuck, Behind int64
	Oldest                             time.Time
}

// Query converts to parking.Query.
type Query struct {
	ID                   int64
	Name, Group, EventID string
	SubscriberID         string
	Search               string
	SameKeyAs            int64
	After                int64
	Limit                int
}

// Summary converts to parking.Event.
type Summary struct {
	ID                          int64
	Name, SubscriberID, EventID string
	Topic, Key                  string
	State                       State
	IsRunning, IsAside          bool
	Error, Group                string
	Attempts                    int
	Behind, Bytes               int64
	ParkedAt, FailedAt, DueAt   time.Time
}

// Content converts to parking.Content.
type Content struct {
	UUID         string
	Metadata     message.Metadata
	Payload      []byte
	PayloadBytes int64
	IsCut        bool
	Correction   []byte
	Position     string
}
