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
	"strconv"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
	"github.com/watermill-idempotency/idempotency/internal/metadata"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/wait"
)

// ErrCannotRepair is wrapped by errors that the operator can fix. The transaction has changed
// nothing.
var ErrCannotRepair = errors.New("the database refused the change")

// maxComparedBytes is the size of the largest payload that a correction can have written.
const maxComparedBytes = 16 << 20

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
	envelope splice
	shardKey []byte

	// leadingArgs are for the columns that precede the envelope in an [insertStatement].
	leadingArgs []any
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
		if t.compressQuickly != "" && hasLarge(msgs) {
			if _, err := conn.ExecContext(ctx, t.compressQuickly); err != nil {
				return nil, err
			}
		}

		switch {
		case !repair.Moves:
			err = t.replaceEnvelopes(ctx, conn, table, locked)
		case table.asideFrom == nil:
			err = t.setAside(ctx, conn, table, locked, failure)
		default:
			err = t.move(ctx, conn, table, *table.asideFrom, locked, t.insertWaiting)
		}
		return messagesOf(locked), err
	}

	for ctx.Err() == nil {
		repaired, err := t.writeRecorded(ctx, table, msgs, recorder, change)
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
	if err := t.lockForRepair(ctx, conn, table, msgs, repair); err != nil {
		return nil, err
	}

	var locked []lockedMessage
	scan := func(row *sql.Rows) error {
		var current lockedMessage
		envelope, err := scanEnvelope(row, &current.Number, &current.shardKey)
		if err != nil {
			return err
		}

		current.fillFrom(envelope, NoContent)
		seen := msgs[slices.IndexFunc(msgs, func(m Message) bool { return m.Number == current.Number })]
		if !current.hasContentOf(seen) {
			return nil
		}

		current.Message = seen
		current.envelope, err = t.edit(table, envelope, repair)
		locked = append(locked, current)
		return err
	}

	// Only a new payload could overwrite a correction that an outline doesn't show.
	whole := len(repair.Payload) > 0 && msgs[0].Bytes <= maxComparedBytes

	statement, args := t.bindMessages(t.withShardKeys(table.readLocked), msgs)
	err := t.readEnvelopes(table, statement, whole, func(query string) error {
		locked = nil
		return tables.QueryEach(ctx, conn, scan, table.render(query), args...)
	})
	return locked, table.explain(err, "SELECT")
}

// lockForRepair lets forwarders carry on while PostgreSQL copies a large message to set it aside.
// Their lock is then taken only for the delete. The lock on the set-aside messages keeps other
// operators from correcting the original in the meantime.
func (t *Tables) lockForRepair(ctx context.Context, conn tables.Conn, table messageTable, msgs []Message, repair Repair) error {
	if table.asideFrom == nil {
		err := t.lock(ctx, conn, t.tableOf(table.aside()))
		if err != nil || repair.Moves && hasLarge(msgs) {
			return err
		}
	}
	return t.lock(ctx, conn, table)
}

// edit returns the envelope to store in place of old, which is in the given table.
func (t *Tables) edit(table messageTable, old storedEnvelope, r Repair) (splice, error) {
	edited := old.Envelope
	edited.Topic = cmp.Or(r.Topic, old.Topic)
	edited.Metadata = r.Metadata.Apply(old.Metadata)
	if len(r.Payload) > 0 {
		edited.Payload = r.Payload
	}

	// A resent message takes a new place, so it gets the ordering key that a new message would.
	edited.FirstTopic = old.KeyTopic()
	if table.asideFrom != nil || edited.FirstTopic == edited.Topic {
		edited.FirstTopic = ""
	}

	staysInDatabase := old.storedBytes() > largeBytes && !t.isVitess()
	isUnchanged := r.Topic == "" && len(r.Payload) == 0 && len(r.Metadata) == 0 && edited.FirstTopic == old.FirstTopic
	if isUnchanged && staysInDatabase {
		return splice{length: old.storedBytes()}, nil
	}
	if isUnchanged {
		return splice{before: old.stored}, nil
	}

	encoded, err := edited.Encode()
	if err != nil || len(r.Payload) > 0 || !staysInDatabase {
		return splice{before: encoded}, err
	}

	// MySQL turns a result that exceeds max_allowed_packet into NULL, which may be stored as empty.
	if mySQL, ok := t.tables.Dialect.(tables.MySQL); ok && !mySQL.Fits(len(encoded)+int(old.omitted)) {
		return splice{}, tables.ErrTooLong
	}
	return old.spliceFor(encoded), nil
}

// envelopeSQL returns the expression for the new envelope of a message that's in one table and is
// to be stored in another, or in the same one. Its parameters are question marks.
func (t *Tables) envelopeSQL(from messageTable, to outbox, msg lockedMessage) (string, []any) {
	s := msg.envelope
	if s.length == 0 {
		return t.newEnvelope, []any{t.bytesArg(s.before)}
	}

	expression := from.envelopeBytes()
	var args []any
	if len(s.before) > 0 {
		expression = fmt.Sprintf(t.splicedEnvelope, expression, s.start+1, s.length)
		args = []any{t.bytesArg(s.before), t.bytesArg(s.after)}
	}
	if to.storesText() {
		expression = "convert_from(" + expression + ", 'UTF8')::{payloadType}"
	}
	if to.table != from.table {
		expression = "(select " + expression + " from {sourceTable} where " + fmt.Sprintf(from.isOne, msg.Number, msg.Stamp) + ")"
	}
	if to.asideFrom != nil {
		// A forwarder may have just deleted the message. [Tables.move] will notice and roll back.
		expression = "coalesce(" + expression + ", '')"
	}
	return expression, args
}

func (t *Tables) replaceEnvelopes(ctx context.Context, conn tables.Conn, table messageTable, msgs []lockedMessage) error {
	statement, args := t.bindMessages(t.updateEnvelopes, messagesOf(msgs))

	var cases []string
	for _, msg := range msgs {
		envelope, envelopeArgs := t.envelopeSQL(table, table.outbox, msg)
		for _, arg := range envelopeArgs {
			args = append(args, arg)
			envelope = strings.Replace(envelope, "?", "$"+strconv.Itoa(len(args)), 1)
		}
		cases = append(cases, fmt.Sprintf("when %d then %s", msg.Number, envelope))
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

	for i, msg := range msgs {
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
		msgs[i].leadingArgs = []any{msg.Number, encoded}
	}
	return t.move(ctx, conn, table, aside, msgs, t.insertAside)
}

// checkNumbersAreFree explains the duplicate key that a reused number would cause. Another number
// would put the message out of order, and make a repeated command hit the wrong message.
func (t *Tables) checkNumbersAreFree(ctx context.Context, conn tables.Conn, aside outbox, msgs []lockedMessage) error {
	numbers := make([]any, len(msgs))
	for i, msg := range msgs {
		numbers[i] = msg.Number
	}

	var taken int64
	query := tables.Numbered(tables.Choose(t.tables.Dialect, "select ", selectWithLockTimeout, "select ") +
		"id from {table} where id in (" + repeat("?", len(msgs)) + ") limit 1")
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

// move inserts messages into one table and deletes them from another. On Vitess, their shard keys
// keep both on the same shard, so the commit is atomic there too.
func (t *Tables) move(
	ctx context.Context, conn tables.Conn, from messageTable, to outbox, msgs []lockedMessage, insert insertStatement,
) error {
	var rows []string
	var args []any
	for _, msg := range msgs {
		envelope, envelopeArgs := t.envelopeSQL(from, to, msg)
		rows = append(rows, strings.Replace(insert.row, "{envelope}", envelope, 1))
		args = t.appendShardKey(append(append(args, msg.leadingArgs...), envelopeArgs...), msg)
	}

	statement := t.withShardKeys("insert into " + insert.into + " values " + strings.Join(rows, ", "))
	if _, err := conn.ExecContext(ctx, to.render(tables.Numbered(statement)), args...); err != nil {
		return to.explain(err, "INSERT")
	}

	deleted, err := t.deleteMessages(ctx, conn, from, messagesOf(msgs))
	if err != nil {
		return err
	}
	if deleted < int64(len(msgs)) {
		// PostgreSQL's advisory lock doesn't stop someone's own DELETE, such as an erasure.
		return errPartlyGone
	}
	return nil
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

func (t *Tables) bytesArg(data []byte) any {
	// Drivers would send a nil slice, from a corrupt row, as NULL.
	envelope := append([]byte{}, data...)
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
