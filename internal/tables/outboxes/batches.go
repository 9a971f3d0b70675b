package outboxes

import (
	"context"
	"database/sql"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// A pass over a table reads up to maxScannedMessages at a time. A transaction changes fewer,
	// since the service may be waiting for its locks. [tables.Pages] also limits the bytes of both.
	maxScannedMessages = 1000
	maxChangedMessages = 200

	// listTimeout limits each query for the messages' sizes. A pass over a whole table has no deadline.
	listTimeout = time.Minute
)

// messageTable is an outbox or its table of delayed or set-aside messages, along with the matching
// SQL.
type messageTable struct {
	outbox
	batchStatements

	// movesTo is the outbox that a delayed table belongs to, and nil for an outbox.
	movesTo *outbox
}

// tableOf takes a result of [Tables.findByName].
func (t *Tables) tableOf(box outbox) messageTable {
	table := messageTable{outbox: box, batchStatements: t.waiting}
	if box.asideFrom != nil {
		table.batchStatements = t.aside
	}
	if box.mayMoveLease {
		table.discard = t.discardAndKeepLease
	}
	if t.isVitess() {
		table.discard = discardOnVitess
	}
	return table
}

// delayedTableOf takes an outbox that has a table of delayed messages.
func (t *Tables) delayedTableOf(box outbox) messageTable {
	return messageTable{outbox: *box.delayed, batchStatements: t.delayed, movesTo: &box}
}

// timeOf returns the destination for the table's time column.
func (m messageTable) timeOf(msg *Message) tables.Timestamp {
	if m.isDelayed() {
		return tables.Timestamp{To: &msg.DueAt}
	}
	return tables.Timestamp{To: &msg.StoredAt}
}

func (m messageTable) isDelayed() bool {
	return m.movesTo != nil
}

// envelopeBytes returns the SQL for a row's envelope as bytes.
func (m messageTable) envelopeBytes() string {
	if m.storesText() {
		return "convert_to(" + m.envelopeColumn + "::text, 'UTF8')"
	}
	return m.envelopeColumn
}

// numberRange covers the messages that follow the number after, up to and including last.
type numberRange struct {
	after int64
	last  int64
}

// eachBatch divides a table into batches, and calls do for each one in order.
func (t *Tables) eachBatch(ctx context.Context, table messageTable, do func(numberRange) error) error {
	var last int64
	for {
		listed, err := t.listMessages(ctx, table, last, maxScannedMessages)
		if err != nil {
			return err
		}

		for _, page := range tables.Pages(listed, maxScannedMessages, func(m Message) int64 { return m.storedBytes }) {
			batch := numberRange{after: last, last: page[len(page)-1].Number}
			if err := do(batch); err != nil {
				return err
			}
			last = batch.last
		}
		if len(listed) < maxScannedMessages {
			return nil
		}
	}
}

// listMessages returns only the numbers and stored sizes of the messages that follow after.
func (t *Tables) listMessages(ctx context.Context, table messageTable, after int64, limit int) ([]Message, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()

	var listed []Message
	err := t.read(ctx, table.outbox, table.listSizes, []any{after, limit}, func(row *sql.Rows) error {
		var msg Message
		err := row.Scan(&msg.Number, &msg.storedBytes)
		listed = append(listed, msg)
		return err
	})
	if err != nil {
		return nil, table.readError(err)
	}
	return listed, nil
}

// deleteMessages deletes messages in conn's transaction, and returns how many of them existed.
func (t *Tables) deleteMessages(ctx context.Context, conn tables.Conn, table messageTable, msgs []Message) (int64, error) {
	if err := t.lock(ctx, conn, table); err != nil {
		return 0, err
	}

	statement, args := t.bindMessages(table.discard, msgs)
	deleted, err := tables.Affected(conn.ExecContext(ctx, table.render(statement), args...))
	if isDenied(err) {
		return 0, fmt.Errorf("%w; grant DELETE on the table", ErrNoAccess)
	}
	return deleted, err
}

// lock has to come before any row locks, since that's the order in which instances take them.
func (t *Tables) lock(ctx context.Context, conn tables.Conn, table messageTable) error {
	if t.lockOutbox != "" {
		_, err := conn.ExecContext(ctx, t.lockOutbox, table.qualifiedTable())
		return err
	}
	if t.lockMoves == "" || !table.isDelayed() {
		return nil
	}

	_, err := conn.ExecContext(ctx, table.movesTo.render(t.lockMoves))
	if isDenied(err) {
		return fmt.Errorf("%w; grant SELECT and UPDATE on %s_lease", ErrNoAccess, table.movesTo.name())
	}
	return err
}

// bindMessages passes the messages' numbers and stamps to a statement. PostgreSQL gets them as the
// arrays $1 and $2. The other databases have no arrays, so they get lists in the statement's text.
func (t *Tables) bindMessages(statement string, msgs []Message) (string, []any) {
	var numbers, stamps, pairs, selects []string
	for _, msg := range msgs {
		number := strconv.FormatInt(msg.Number, 10)
		stamp := strconv.FormatInt(msg.Stamp, 10)

		numbers = append(numbers, number)
		stamps = append(stamps, stamp)
		pairs = append(pairs, "("+number+", "+stamp+")")
		selects = append(selects, "select "+number+" as id, "+stamp+" as stamp")
	}

	if _, hasArrays := t.tables.Dialect.(tables.PostgreSQL); hasArrays {
		return statement, []any{numbers, stamps}
	}
	return tables.Placeholders{
		"numbers": strings.Join(numbers, ", "),
		"pairs":   strings.Join(pairs, ", "),
		"selects": strings.Join(selects, " union all "),
	}.Expand(statement), nil
}
