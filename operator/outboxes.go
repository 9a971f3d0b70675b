package operator

import (
	"cmp"
	"context"
	"errors"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/cmdline"
	"github.com/watermill-idempotency/idempotency/internal/tables/outboxes"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

const (
	// outboxStuckAfter is how long a message may wait before its outbox needs attention, whatever
	// the cause. For a delayed message, it counts from the due time. The alerting rules use the same
	// threshold.
	outboxStuckAfter = 5 * time.Minute

	// firstOutboxMessage selects an outbox's first message, whatever its number.
	firstOutboxMessage = 0
)

// outbox summarizes an outbox table. In a sharded store, its name has the form "shard/table".
type outbox struct {
	idempotency.OutboxStats

	// First is the next message to be published, without its payload and metadata. It's nil if the
	// outbox is empty.
	First *outboxMessage `json:",omitempty"`

	// HasOverdue is true if a delayed message should have gone out long ago.
	HasOverdue bool `json:",omitempty"`

	// These are set by [diagnoseOutboxes].
	Cause               outboxCause    `json:",omitempty"`
	Failure             *outboxFailure `json:",omitempty"`
	isFailureUnreadable bool
	wasJustUnblocked    bool
}

func (o outbox) needsAttention() bool {
	return o.IsStuck() || o.HasOverdue
}

func (o outbox) isTroubled() bool {
	return o.needsAttention() || o.hasUnreadableDelayed()
}

// IsStuck reports whether the outbox itself is blocked, or a message has been in it for too long.
func (o outbox) IsStuck() bool {
	if o.Cause != causeUnknown && o.Cause != causeBacklog {
		return true
	}
	return o.Messages > 0 && time.Since(o.Oldest) >= outboxStuckAfter
}

// Count formats the number of waiting messages, with a tilde if it's an estimate.
func (o outbox) Count() string {
	if o.Messages > outboxes.MaxCounted {
		return "~" + display.Plural(o.Messages, "message")
	}
	return display.Plural(o.Messages, "message")
}

// outboxMessage is a message that is waiting in an outbox.
type outboxMessage struct {
	Outbox string
	outboxes.Message

	// DB and Table say where the message is stored.
	DB    database `json:"-"`
	Table string   `json:"-"`
}

// ID returns the ID under which a discard is recorded, and so the ID to search for afterwards.
func (m outboxMessage) ID() string {
	return cmp.Or(m.EventID, m.UUID)
}

// CopyCommand returns the command line that prints the whole message.
func (m outboxMessage) CopyCommand() string {
	return cmdline.FormatWithFlags([]string{"outbox", m.Outbox, strconv.FormatInt(m.Number, 10)}, "--json")
}

type outboxList struct {
	readable []outbox

	// hasForbidden is true if there is also an outbox that the role may not read.
	hasForbidden bool
}

// listOutboxes returns the outboxes of all shards. A missing privilege isn't an error, because the
// status command has to keep succeeding for roles that have no access to outboxes.
func listOutboxes(ctx context.Context, store reader) (outboxList, error) {
	// Shards are queried concurrently.
	var hasForbidden atomic.Bool

	listShard := func(ctx context.Context, db database) ([]outbox, error) {
		stats, listErr := db.Outboxes.ListReadable(ctx)
		if errors.Is(listErr, outboxes.ErrNoAccess) {
			hasForbidden.Store(true)
			listErr = nil
		}

		list, messagesErr := withFirstMessages(ctx, db, stats)
		return list, errors.Join(listErr, messagesErr)
	}

	readable, err := gather(ctx, store, allShards, listShard)
	return outboxList{readable: readable, hasForbidden: hasForbidden.Load()}, err
}

// withFirstMessages returns an outbox for each of stats, even if its first message can't be read.
func withFirstMessages(ctx context.Context, db database, stats []idempotency.OutboxStats) ([]outbox, error) {
	var errs []error
	list := make([]outbox, len(stats))
	for i, stat := range stats {
		list[i].OutboxStats = stat
		list[i].Name = shardPrefix(db.Shard) + stat.Name
		list[i].HasOverdue = isOverdue(stat.Delayed)

		if stat.Messages > 0 {
			first, err := readOutboxMessage(ctx, db, stat.Name, firstOutboxMessage, noPayload)
			list[i].First = first
			errs = append(errs, err)
		}
	}
	return list, errors.Join(errs...)
}

// findOutboxMessage returns the message with the number that the user entered, or the first message
// if numberText is empty. It returns nil if there is no such message.
func findOutboxMessage(
	ctx context.Context, store reader, name, numberText string, payloadBytes int,
) (*outboxMessage, error) {
	number := int64(firstOutboxMessage)
	if numberText != "" {
		number = parseNumber(numberText)
		if number <= 0 {
			return nil, nil
		}
	}

	findInShard := func(ctx context.Context, db database) ([]*outboxMessage, error) {
		table, isInShard := strings.CutPrefix(name, shardPrefix(db.Shard))
		if !isInShard {
			return nil, nil
		}

		msg, err := readOutboxMessage(ctx, db, table, number, payloadBytes)
		if msg == nil {
			return nil, err
		}
		return []*outboxMessage{msg}, nil
	}

	// Once the message is found, it doesn't matter if another shard is down.
	found, err := gather(ctx, store, allShards, findInShard)
	if len(found) > 0 {
		return found[0], nil
	}
	return nil, err
}

func readOutboxMessage(
	ctx context.Context, db database, table string, number int64, payloadBytes int,
) (*outboxMessage, error) {
	msg, err := db.Outboxes.Message(ctx, table, number, payloadBytes)
	if err != nil || msg == nil {
		return nil, err
	}
	return &outboxMessage{Outbox: shardPrefix(db.Shard) + table, Message: *msg, DB: db, Table: table}, nil
}

// shardPrefix returns what precedes the name of an outbox's table in the given shard.
func shardPrefix(shard string) string {
	if shard == "" {
		return ""
	}
	return shard + "/"
}
