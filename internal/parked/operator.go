package parked

import (
	"context"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
)

// DiscardedPrefix begins the topic in the claim of a discarded event. Older releases show it as it is.
const DiscardedPrefix = "(discarded) "

// Operator is the part of a [Table] for people. Package parking documents its methods and types.
type Operator interface {
	Stats(ctx context.Context) ([]Stats, error)
	Groups(ctx context.Context, limit int) ([]Group, error)
	List(ctx context.Context, q Query) ([]Summary, error)
	Content(ctx context.Context, id int64, maxBytes int) (*Content, error)
	Retry(ctx context.Context, s Selection) (int64, error)
	Discard(ctx context.Context, s Selection) (int64, error)
}

// Selection holds either IDs or the token of a group.
type Selection struct {
	IDs   []int64
	Token string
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
}
