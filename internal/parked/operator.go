package parked

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/metadata"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
)

// DiscardedPrefix is the prefix of the topic in a discarded event's claim.
const DiscardedPrefix = event.DiscardedPrefix

var (
	// ErrDeclined means that an operator's action was refused. The error that wraps it says what to
	// do instead.
	ErrDeclined = errors.New("nothing was changed")

	// ErrChanged means that an action was refused because its target has changed since the operator
	// saw it.
	ErrChanged = fmt.Errorf("%w: the data was updated after you last viewed it; review it and try again", ErrDeclined)
)

// Operator is the part of a [Table] that backs the web UI, the CLI and parking.Table. Methods
// without a comment are documented on parking.Table.
type Operator interface {
	Stats(ctx context.Context) ([]Stats, error)
	Groups(ctx context.Context, limit int) ([]Group, error)
	List(ctx context.Context, q Query) ([]Summary, error)
	Content(ctx context.Context, id int64, maxBytes int) (*Content, error)
	Retry(ctx context.Context, s Selection) (int64, error)
	Discard(ctx context.Context, s Selection) (int64, error)

	// Contents is like Content for up to 1,000 events, and leaves out those that are gone. The
	// caller limits their total size. After an error, it returns the events with the lowest IDs, if
	// any.
	Contents(ctx context.Context, ids []int64, maxBytes int) (map[int64]*Content, error)

	// Totals describes each name that has events. Unlike Stats, it doesn't read them all.
	Totals(ctx context.Context) ([]Totals, error)

	// Correct stores a new payload alongside the original, and edits the metadata in place.
	// The event becomes due, unless it's
	// waiting behind another.
	Correct(ctx context.Context, c Correction) error

	// RunFirst moves a waiting event to the front of its queue, and makes it due. headID is the row
	// that the operator saw there. That event waits next in line, and is retried when its turn comes.
	RunFirst(ctx context.Context, id, headID int64) error

	// Errors returns up to limit distinct errors of the events that a [Group.Token] selects.
	Errors(ctx context.Context, token string, limit int) (Errors, error)

	// SearchIDs is like List with a [Query.Search], but matches only event IDs, names and subscriber
	// IDs, so its result says nothing about a message's content.
	SearchIDs(ctx context.Context, text string, limit int) ([]Summary, error)

	// ListQueues returns the first limit events in each name's queue for an ordering key.
	ListQueues(ctx context.Context, key string, limit int) ([]Summary, error)

	// ListOutsideQueues scans the table for up to limit other events with the ordering key. Those belong
	// to no queue, or to one under a key that parking has chosen itself. See [Notes.OrderingKey].
	ListOutsideQueues(ctx context.Context, key string, limit int) ([]Summary, error)

	// GroupOf returns the group of the event with a row ID. It returns "" if that event is gone, or
	// joined its group after a [Group.Token] with the given revision was issued.
	GroupOf(ctx context.Context, id, revision int64) (string, error)

	// Progress counts the events that were parked under name before since, which is the
	// [Progress.Now] of an earlier call.
	Progress(ctx context.Context, name string, since int64) (Progress, error)
}

// Selection selects events by their row IDs, by a [Group.Token], or by the name that they're parked
// under. Set only one field.
type Selection struct {
	IDs   []int64
	Token string
	Name  string
}

// Correction is a new payload or new metadata for a parked event.
type Correction struct {
	Name string
	ID   int64

	// Payload may equal Replaces. Otherwise, it must not be empty.
	Payload []byte

	// Replaces is the payload that the operator saw, which may itself be a correction.
	Replaces []byte

	// Metadata is applied only if the entries that it changes are still as in OldMetadata.
	Metadata    metadata.Edit
	OldMetadata message.Metadata
}

// Progress describes how far retries have come since a given time.
type Progress struct {
	// Now is the database's current time in microseconds.
	Now int64

	// Due is the number of events whose retry is due or running.
	Due int64

	// Failed is the number of events that have failed since the given time.
	Failed int64
}

// Totals has the fields of [Stats] that are stored with a name.
type Totals struct {
	Name     string
	Events   int64
	IsServed bool
	IsFull   bool

	// SubscriberID is that of one of the events.
	SubscriberID string
}

// Stats is converted to parking.Stats, which documents the fields.
type Stats struct {
	Name        string
	Events      int64
	Bytes       int64
	Retrying    int64
	Unavailable int64
	Stuck       int64
	Behind      int64
	Oldest      time.Time
	OldestStuck time.Time
	ServedAt    time.Time
	IsServed    bool
	IsFull      bool
}

// Group is converted to parking.Group, which documents the fields.
type Group struct {
	Name        string
	ID          string
	Token       string
	Error       string
	First       int64
	Events      int64
	Unavailable int64
	Stuck       int64
	Behind      int64
	Oldest      time.Time
}

// Query is converted from parking.Query, which documents the fields.
type Query struct {
	ID           int64
	Name         string
	Group        string
	EventID      string
	SubscriberID string
	Search       string
	SameKeyAs    int64
	After        int64
	Limit        int
}

// Summary is converted to parking.Event, which documents the fields.
type Summary struct {
	ID           int64
	Name         string
	SubscriberID string
	EventID      string
	Topic        string
	Key          string
	State        State
	IsRunning    bool
	IsAside      bool
	Error        string
	Group        string
	Attempts     int
	Behind       int64
	Bytes        int64
	ParkedAt     time.Time
	FailedAt     time.Time
	DueAt        time.Time
}

// Content is converted to parking.Content, which documents the fields.
type Content struct {
	UUID         string
	Metadata     message.Metadata
	Payload      []byte
	PayloadBytes int64
	IsCut        bool
	Correction   []byte
	Position     string
}
