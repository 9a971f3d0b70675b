package outboxes

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/metadata"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// ErrCannotRepair is wrapped by errors that the operator can fix. The transaction has changed
// nothing.
var ErrCannotRepair = errors.New("the database refused the change")

// Repair is a change that keeps a message's UUID. The caller sees to it that the event ID stays too.
type Repair struct {
	// Moves sets the message aside or, if it's set aside, puts it at the end of its outbox. Otherwise,
	// the message keeps its place, where forwarders read it again before each attempt.
	Moves bool

	// Topic and Payload replace the message's own, unless they're empty.
	Topic   string
	Payload []byte

	// Metadata is applied to the message's own metadata.
	Metadata metadata.Edit
}

// lockedMessage is a message that a transaction is about to repair.
type lockedMessage struct {
	Message

	// envelope is what to store.
	envelope []byte
	shardKey []byte
}

// Repair changes a message that [Tables.Message] has returned, and records that in the same
// transaction. It returns false if the message has gone or been corrected since.
//
// As with [Tables.Discard], a publish that's already in flight may still deliver the message as it
// was, and Repair waits for forwarders to forget one that's queued.
func (t *Tables) Repair(ctx context.Context, name string, msg Message, repair Repair, recorder Recorder) (bool, error) {
	box, found, err := t.findByName(ctx, name)
	if err != nil || !found {
		return false, err
	}

	mayBeQueued, err := t.mayBeQueued(ctx, box, msg.Number)
	if err != nil {
		return false, box.readError(err)
	}

	repaired, err := t.repairBatch(ctx, t.tableOf(box), []Message{msg}, repair, recorder)
	if repaired > 0 && mayBeQueued {
		wait.Sleep(ctx, FreshFor)
	}
	return repaired > 0, err
}

// repairBatch repairs those of msgs that are still as they were read, and returns their number.
func (t *Tables) repairBatch(
	ctx context.Context, table messageTable, msgs []Message, repair Repair, recorder Recorder,
) (int64, error) {
	var failure *Failure
	if repair.Moves && table.asideFrom == nil {
		// The audit log is best effort, so a message can be set aside without its error.
		failure, _ = t.latestFailure(ctx, table.name())
	}

	change := func(ctx context.Context, conn tables.Conn) ([]Message, error) {
		locked, err := t.lockAndEdit(ctx, conn, table, msgs, repair)
		if err != nil || len(locked) == 0 {
			return nil, err
		}

		switch {
		case !repair.Moves:
			err = t.replaceEnvelopes(ctx, conn, table, locked)
		case table.asideFrom == nil:
			err = t.setAside(ctx, conn, table, locked, failure)
		default:
			err = t.resend(ctx, conn, table, locked)
		}
		return messagesOf(locked), err
	}

	for ctx.Err() == nil {
		repaired, err := t.writeRecorded(ctx, recorder, change)
		if errors.Is(err, ErrCannotRepair) {
			return 0, err
		}
		if !errors.Is(err, errPartlyGone) && !drivers.IsDeadlock(err) {
			return repaired, tables.WrapError("change messages in "+table.name(), err)
		}
	}
	return 0, ctx.Err()
}

// lockAndEdit locks those of msgs that are unchanged, and returns them with their new envelopes.
// Comparing the content keeps a repair from undoing a correction that someone has just made.
func (t *Tables) lockAndEdit(
	ctx context.Context, conn tables.Conn, table messageTable, msgs []Message, repair Repair,
) ([]lockedMessage, error) {
	if err := t.lock(ctx, conn, table); err != nil {
		return nil, err
	}

	var locked []lockedMessage
	scan := func(row *sql.Rows) error {
		var current lockedMessage
		if err := row.Scan(&current.Number, &current.envelope, &current.shardKey); err != nil {
			return err
		}

		envelope := decodeEnvelope(current.envelope)
		current.Message = msgs[slices.IndexFunc(msgs, func(m Message) bool { return m.Number == current.Number })]
		if hashContent(envelope) != current.contentHash {
			return nil
		}

		var err error
		if repair.Topic != "" || len(repair.Payload) > 0 || len(repair.Metadata) > 0 {
			current.envelope, err = repair.edit(envelope)
		}
		locked = append(locked, current)
		return err
	}

	statement, args := t.bindMessages(table.readLocked, msgs)
	err := tables.QueryEach(ctx, conn, scan, table.render(t.withShardKeys(statement)), args...)
	return locked, table.explain(err, "SELECT")
}

func (r Repair) edit(envelope Envelope) ([]byte, error) {
	envelope.Topic = cmp.Or(r.Topic, envelope.Topic)
	if len(r.Payload) > 0 {
		envelope.Payload = r.Payload
	}
	envelope.Metadata = r.Metadata.Apply(envelope.Metadata)
	return envelope.Encode()
}

func (t *Tables) replaceEnvelopes(ctx context.Context, conn tables.Conn, table messageTable, msgs []lockedMessage) error {
	statement, args := t.bindMessages(t.updateEnvelopes, messagesOf(msgs))

	var cases []string
	for _, msg := range msgs {
		cases = append(cases, fmt.Sprintf(t.envelopeCase, len(args)+1, len(args)+2))
		args = append(args, msg.Number, t.envelopeArg(msg))
	}
	statement = tables.Placeholders{"cases": strings.Join(cases, " ")}.Expand(statement)

	_, err := conn.ExecContext(ctx, table.render(statement), args...)
	if errors.Is(err, tables.ErrTooLong) && len(msgs) > 1 {
		// The server's packets are smaller than a page. Nothing was sent, so the transaction can go
		// on.
		middle := len(msgs) / 2
		if err := t.replaceEnvelopes(ctx, conn, table, msgs[:middle]); err != nil {
			return err
		}
		return t.replaceEnvelopes(ctx, conn, table, msgs[middle:])
	}
	return table.explain(err, "UPDATE")
}

func (t *Tables) setAside(
	ctx context.Context, conn tables.Conn, table messageTable, msgs []lockedMessage, failure *Failure,
) error {
	aside := table.aside()
	if err := t.checkNumbersAreFree(ctx, conn, aside, msgs); err != nil {
		return err
	}

	var args []any
	for _, msg := range msgs {
		encoded, err := json.Marshal(summary{
			Topic:   msg.Topic,
			UUID:    msg.UUID,
			EventID: msg.EventID,
			Bytes:   msg.Bytes,
			Error:   errorFor(msg.Message, failure),
		})
		if err != nil {
			return err
		}
		args = t.appendShardKey(append(args, msg.Number, encoded, t.envelopeArg(msg)), msg)
	}
	return t.move(ctx, conn, table, aside, msgs, t.insertAside, args)
}

// checkNumbersAreFree explains the duplicate key that a reused number would cause. Another number
// would put the message out of order, and make a repeated command hit the wrong message.
func (t *Tables) checkNumbersAreFree(ctx context.Context, conn tables.Conn, aside outbox, msgs []lockedMessage) error {
	numbers := make([]any, len(msgs))
	for i, msg := range msgs {
		numbers[i] = msg.Number
	}

	var taken int64
	query := tables.Numbered("select id from {table} where id in (" + repeat("?", len(msgs)) + ") limit 1")
	err := conn.Scan(ctx, aside.render(query), numbers, &taken)
	if errors.Is(err, sql.ErrNoRows) {
		return nil
	}
	if err != nil {
		return aside.explain(err, "SELECT, INSERT and DELETE")
	}
	return fmt.Errorf("%w, since the outbox has reused the number %d, which an earlier message in %s still has; "+
		"resend or discard that message first", ErrCannotRepair, taken, aside.name())
}

func (t *Tables) resend(ctx context.Context, conn tables.Conn, table messageTable, msgs []lockedMessage) error {
	var args []any
	for _, msg := range msgs {
		args = t.appendShardKey(append(args, t.envelopeArg(msg)), msg)
	}
	return t.move(ctx, conn, table, *table.asideFrom, msgs, t.insertWaiting, args)
}

// move deletes messages from one table and inserts them into another. On Vitess, their shard keys
// keep both on the same shard, so the commit is atomic there too.
func (t *Tables) move(
	ctx context.Context, conn tables.Conn, from messageTable, to outbox,
	msgs []lockedMessage, insert insertStatement, args []any,
) error {
	deleted, err := t.deleteMessages(ctx, conn, from, messagesOf(msgs))
	if err != nil {
		return err
	}
	if deleted < int64(len(msgs)) {
		// PostgreSQL's advisory lock doesn't stop someone's own DELETE, such as an erasure.
		return errPartlyGone
	}

	statement := t.withShardKeys("insert into " + insert.into + " values " + repeat(insert.row, len(msgs)))
	_, err = conn.ExecContext(ctx, to.render(tables.Numbered(statement)), args...)
	return to.explain(err, "INSERT")
}

// withShardKeys fills in the placeholders that depend on whether the outbox has a shard key.
func (t *Tables) withShardKeys(statement string) string {
	placeholders := tables.Placeholders{"ifSharded": "", "shardKeyOrNull": "null"}
	if t.hasShardKeys() {
		placeholders = tables.Placeholders{"ifSharded": "{arg}", "shardKeyOrNull": "shard_key"}
	}
	return placeholders.Expand(statement)
}

// hasShardKeys reports whether the keyspace is sharded. Unlike the store's tables, an outbox has no
// shard key otherwise.
func (t *Tables) hasShardKeys() bool {
	return t.tables.Sharding != nil && t.tables.Sharding.Vindex != ""
}

func (t *Tables) appendShardKey(args []any, msg lockedMessage) []any {
	if t.hasShardKeys() {
		return append(args, msg.shardKey)
	}
	return args
}

func (t *Tables) envelopeArg(msg lockedMessage) any {
	// Drivers would send a nil slice, from a corrupt row, as NULL.
	envelope := append([]byte{}, msg.envelope...)
	return tables.Choose[any](t.tables.Dialect, envelope, base64.StdEncoding.EncodeToString(envelope), envelope)
}

// explain adds the fix to an error, which may be nil, from a statement that needs these privileges.
func (o outbox) explain(err error, privileges string) error {
	switch {
	case isDenied(err):
		return fmt.Errorf("%w: %w; grant %s on %s", ErrCannotRepair, err, privileges, o.name())
	case errors.Is(err, tables.ErrTooLong):
		return fmt.Errorf("%w: the message is too large for the MySQL server's max_allowed_packet; "+
			"shorten the payload or raise that limit", ErrCannotRepair)
	case isMissing(err):
		return fmt.Errorf("%w: %w; to create %s, upgrade the service or run outbox.Migrate", ErrCannotRepair, err, o.name())
	default:
		return err
	}
}

func messagesOf(locked []lockedMessage) []Message {
	msgs := make([]Message, len(locked))
	for i, msg := range locked {
		msgs[i] = msg.Message
	}
	return msgs
}

func repeat(item string, count int) string {
	return strings.Join(slices.Repeat([]string{item}, count), ", ")
}
