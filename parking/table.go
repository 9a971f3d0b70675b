package parking

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables/stores"
)

// Table lets operators see, retry and discard the parked events of a store. It is safe for concurrent use.
//
// While the table does not exist or the role may not read it, the errors of all methods wrap [errors.ErrUnsupported].
type Table struct {
	table parked.Table
}

// TableOf returns the table of a store of package postgres or sqlstore, or of a store that wraps one and has the method Unwrap.
// For other stores, the error wraps [errors.ErrUnsupported]. TableOf does not use the database.
func TableOf(store any) (*Table, error) {
	table, err := findTable(store)
	if err != nil {
		return nil, fmt.Errorf("parking: %w", err)
	}
	return &Table{table}, nil
}

// Stats describes each name that has parked events or a running subscriber, ordered by name.
func (t *Table) Stats(ctx context.Context) ([]Stats, error) {
	stats, err := t.table.Stats(ctx)
	return convert(stats, func(s parked.Stats) Stats { return Stats(s) }), err
}

// Groups returns up to limit groups, and at most 1,000. Those that wait for a person come first, then the largest.
func (t *Table) Groups(ctx context.Context, limit int) ([]Group, error) {
	groups, err := t.table.Groups(ctx, limit)
	return convert(groups, func(g parked.Group) Group { return Group(g) }), err
}

// List returns the events that match the query, oldest first.
func (t *Table) List(ctx context.Context, q Query) ([]Event, error) {
	events, err := t.table.List(ctx, parked.Query(q))
	return convert(events, func(s parked.Summary) Event { return Event(s) }), err
}

// Content returns the message of an event, or nil if it is no longer parked. UUID, metadata and payload each have at most maxBytes.
func (t *Table) Content(ctx context.Context, id int64, maxBytes int) (*Content, error) {
	content, err := t.table.Content(ctx, id, maxBytes)
	return (*Content)(content), err
}

// Retry makes events due and returns their number, even with an error. It skips events that are [Behind] others.
func (t *Table) Retry(ctx context.Context, ids ...int64) (int64, error) {
	return t.table.Retry(ctx, parked.Selection{IDs: ids})
}

// RetryGroup is [Table.Retry] for the events of a [Group.Token].
func (t *Table) RetryGroup(ctx context.Context, token string) (int64, error) {
	return t.table.Retry(ctx, parked.Selection{Token: token})
}

// RetryAll is [Table.Retry] for all events of a name, whatever their errors. It leaves out events whose handler has committed a
// part of its work. Their retry would be skipped as a duplicate before anybody has repaired them.
func (t *Table) RetryAll(ctx context.Context, name string) (int64, error) {
	return t.table.Retry(ctx, parked.Selection{Name: name})
}

// Discard deletes events and returns their number, even with an error. The events behind them go on. It waits for running attempts,
// and does not count events that were processed after all.
//
// Each event gets a claim, so that a redelivery is skipped. If another parked message has the same event ID, the claim is left
// to that one. A redelivered conflict or message without an ID is parked again.
func (t *Table) Discard(ctx context.Context, ids ...int64) (int64, error) {
	return t.table.Discard(ctx, parked.Selection{IDs: ids})
}

// DiscardGroup is [Table.Discard] for the events of a [Group.Token].
func (t *Table) DiscardGroup(ctx context.Context, token string) (int64, error) {
	return t.table.Discard(ctx, parked.Selection{Token: token})
}

// IsDiscarded reports whether [Table.Discard] wrote the claim. Its topic then begins with "(discarded) ".
func IsDiscarded(record *idempotency.Record) bool {
	return record != nil && strings.HasPrefix(record.Topic, parked.DiscardedPrefix)
}

// State is a string that says what an event waits for.
type State = parked.State

const (
	// Retrying waits for its next attempt.
	Retrying State = parked.Retrying
	// Unavailable waits for another service.
	Unavailable State = parked.Unavailable
	// Stuck waits for a person.
	Stuck State = parked.Stuck
	// Behind waits for an earlier event with its key.
	Behind State = parked.Behind
)

// Stats describes the parked events of one name. All times in this package come from the database's clock.
type Stats struct {
	Name          string
	Events, Bytes int64
	// These count the events in each [State].
	Retrying, Unavailable, Stuck, Behind int64
	// Oldest is when the oldest event was parked, and OldestStuck is the same for [Stuck] events. They are zero without such events.
	Oldest, OldestStuck time.Time
	// ServedAt is the last sign of life of a subscriber with this name.
	ServedAt time.Time
	// IsServed reports whether there was a sign of life in the last minute, and IsFull whether a limit kept a message out in that time.
	IsServed, IsFull bool
}

// Group is the events of one name whose errors left them in the same [State]. The errors differ only in IDs and numbers, or name the
// same unavailable service. Events that are [Behind] others belong to no group.
type Group struct {
	// ID is the same for all such errors. Token stands for the events that are counted here, without those that join the group later.
	// Both are safe in URLs and shells.
	Name, ID, Token string
	// Error is that of the oldest event. It is empty for events that have only waited for others, and are now due.
	Error string
	// First is the ID of the oldest event.
	First int64
	// Events includes Unavailable and Stuck. Behind counts the further events that wait for them.
	Events, Unavailable, Stuck, Behind int64
	// Oldest is when the oldest event was parked.
	Oldest time.Time
}

// Query selects the events that match all fields that are not zero.
type Query struct {
	ID int64
	// Group is a [Group.ID].
	Name, Group, EventID string
	SubscriberID         string
	// Search is a part of the event ID, key, error, name or subscriber ID, or a whole [Group.ID]. Case matters.
	Search string
	// SameKeyAs selects the event with this ID and those that wait in line with it.
	SameKeyAs int64
	// After selects greater IDs, for the next page or for the events behind SameKeyAs.
	After int64
	// Limit is 100 by default, and at most 1,000.
	Limit int
}

// Event describes a parked event. Its texts may hold any bytes, and are cut after 4,096.
type Event struct {
	ID int64
	// EventID is empty if the message has no valid one.
	Name, SubscriberID, EventID string
	Topic, Key                  string
	State                       State
	// IsRunning reports whether an instance has taken the event. IsAside reports whether its key goes on without it, as after a conflict.
	IsRunning, IsAside bool
	// Error is the last error, and Group its [Group.ID].
	Error, Group string
	// Attempts counts the failed attempts.
	Attempts int
	// Behind counts the later events of the key if this is its first. Bytes is the stored size of the message.
	Behind, Bytes int64
	// FailedAt is zero without an error. DueAt is zero for events that are [Stuck] or [Behind].
	ParkedAt, FailedAt, DueAt time.Time
}

// Content is the message of a parked event.
type Content struct {
	UUID     string
	Metadata message.Metadata
	Payload  []byte
	// PayloadBytes is the size of the whole payload.
	PayloadBytes int64
	// IsCut reports whether a part of the message is left out here.
	IsCut bool
}

func findTable(store any) (parked.Table, error) {
	found, ok := stores.Find[parked.Store](store)
	if !ok {
		return nil, fmt.Errorf("%w: a %T cannot park events; use a store of postgres or sqlstore, or add the method Unwrap() idempotency.Store",
			errors.ErrUnsupported, store)
	}
	return found.ParkingTable(), nil
}

func convert[From, To any](list []From, one func(From) To) []To {
	converted := make([]To, len(list))
	for i, from := range list {
		converted[i] = one(from)
	}
	return converted
}
