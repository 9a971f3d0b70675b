package report

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
	"github.com/watermill-idempotency/idempotency/internal/tables/migrations"
	"github.com/watermill-idempotency/idempotency/operator/internal/backend"
	"github.com/watermill-idempotency/idempotency/operator/internal/display"
)

// ResendAction is the action in the audit log that puts a set-aside message back in its outbox.
const ResendAction = "resend"

const numberLabel = ", number "

// OutboxPosition returns how an audit record's position begins for a message in an outbox's table.
func OutboxPosition(table string, number int64) string {
	return fmt.Sprintf("%s%s%d, ", table, numberLabel, number)
}

// Resent says what has become of a message that was resent. The message gets a new number, so only
// the audit log links it to the old one.
type Resent struct {
	// ID is the message's [OutboxMessage.ID].
	ID string

	// Waiting is nil unless the message was found in its outbox.
	Waiting *OutboxMessage

	record audit.Change
	outbox string

	isUnknown bool

	// wasChangedAgain is true if the resend isn't the last thing that someone has done to the message.
	wasChangedAgain bool
}

// State describes the message in a few sentences.
func (r *Resent) State() string {
	text := "The message was resent " + display.Ago(r.record.ChangedAt)
	name := display.Line(r.outbox)

	switch {
	case r.Waiting != nil && r.Waiting.Error != "":
		return fmt.Sprintf("%s, but the broker hasn't accepted it. It's waiting in %s as number %d.",
			text, name, r.Waiting.Number)
	case r.Waiting != nil:
		return fmt.Sprintf("%s, and is waiting in %s as number %d.", text, name, r.Waiting.Number)
	case r.isUnknown:
		return text + ", and may still be waiting in " + name + ", which couldn't be searched completely."
	case r.wasChangedAgain:
		return text + ", and has left " + name + ". Someone changed it again first, as its audit log shows."
	default:
		return text + ", and has since been published from " + name + "."
	}
}

// AwaitsBroker reports whether the broker's response to the message can be expected any moment.
func (r *Resent) AwaitsBroker() bool {
	return r.Waiting != nil && r.Waiting.Error == "" && time.Since(r.record.ChangedAt) < diagnoseAfter
}

// readResent follows the latest resend among one ID's audit records. It returns nil if there's none.
func (f Finder) readResent(ctx context.Context, changes []audit.Change) *Resent {
	changes = Filter(changes, func(record audit.Change) bool { return record.SubscriberID == "" })
	slices.SortStableFunc(changes, newestChangeFirst)

	i := slices.IndexFunc(changes, isResend)
	if i < 0 {
		return nil
	}
	record := changes[i]
	table, _, _ := strings.Cut(record.Position, numberLabel)

	r := &Resent{
		ID:              record.EventID,
		record:          record,
		outbox:          strings.TrimSuffix(table, migrations.AsideSuffix),
		wasChangedAgain: i > 0,
	}
	err := backend.WithTimeout(ctx, SectionTimeout, func(ctx context.Context) (err error) {
		r.Waiting, err = r.findWaiting(ctx, f.store)
		return err
	})
	r.isUnknown = err != nil
	return r
}

func (r *Resent) findWaiting(ctx context.Context, store backend.Reader) (*OutboxMessage, error) {
	databases, shardsErr := listDatabases(ctx, store)
	for _, db := range databases {
		table, isInShard := strings.CutPrefix(r.outbox, ShardPrefix(db.Shard))
		if !isInShard {
			continue
		}

		number, err := db.Outboxes.FindResent(ctx, table, r.ID, r.record.ChangedAt)
		if err != nil || number == 0 {
			return nil, err
		}
		return FindOutboxMessage(ctx, store, r.outbox, strconv.FormatInt(number, 10), NoPayload)
	}
	return nil, cmp.Or(shardsErr, errors.New("no shard has this outbox"))
}

// readResentByNumber is [Finder.readResent] for a message's earlier number, which it had both in the
// outbox and while it was set aside.
func (f Finder) readResentByNumber(ctx context.Context, name string, number int64) *Resent {
	// The result only explains why a message wasn't found, so errors don't matter.
	records, _ := backend.QueryWithTimeout(ctx, SectionTimeout, func(ctx context.Context) ([]audit.Change, error) {
		return ListChanges(ctx, f.store, "", time.Time{}, MaxItems)
	})

	position := OutboxPosition(strings.TrimSuffix(name, migrations.AsideSuffix)+migrations.AsideSuffix, number)
	for _, record := range records {
		if isResend(record) && strings.HasPrefix(record.Position, position) {
			return f.readResent(ctx, Filter(records, func(other audit.Change) bool { return other.EventID == record.EventID }))
		}
	}
	return nil
}

// wasResent reports whether an outbox's message has been set aside and resent before. It ignores
// errors, which only postpone the outbox's diagnosis.
func wasResent(ctx context.Context, db backend.Database, id string) bool {
	changes, _ := db.Audit.Find(ctx, id, maxChanges)
	return slices.ContainsFunc(changes, isResend)
}

func isResend(record audit.Change) bool {
	return record.Action == ResendAction
}
