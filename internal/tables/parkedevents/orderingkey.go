package parkedevents

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ListQueues implements [parked.Operator].
func (t *Table) ListQueues(ctx context.Context, key string, limit int) (events []parked.Summary, err error) {
	err = t.readForOperator(ctx, func(conn tables.Conn) error {
		names, err := t.readTotals(ctx, conn)
		if err != nil {
			return err
		}

		for _, name := range names {
			where := listFilter{limit: limit, index: "{useIndex line}"}
			where.and("line = ?", hashQueue(name.Name, key, ""))
			where.andLacksOtherKey(key)

			queue, err := t.readSummaries(ctx, conn, where, "place")
			events = append(events, queue...)
			if err != nil {
				return err
			}
		}
		return nil
	})
	return events, err
}

// ListOutsideQueues implements [parked.Operator].
func (t *Table) ListOutsideQueues(ctx context.Context, key string, limit int) (events []parked.Summary, err error) {
	where := listFilter{limit: limit}
	where.and("line is null or not {bytesEqual event_key} or event_key is null", []byte(key))
	where.and("{bytesContain context} or {bytesEqual event_key}", keyField(key), []byte(key))
	where.andLacksOtherKey(key)

	err = t.readForOperator(ctx, func(conn tables.Conn) (err error) {
		events, err = t.readSummaries(ctx, conn, where, "case when "+isHead+" then 0 else 1 end, id")
		return err
	})
	return events, err
}

// andLacksOtherKey leaves out the events whose notes have another ordering key. If parking orders events
// by customer, those of customer 42 don't belong to order 42.
func (f *listFilter) andLacksOtherKey(key string) {
	field := keyField(key)
	name, _, _ := bytes.Cut(field, []byte(":"))
	f.and("context is null or {bytesContain context} or not {bytesContain context}", field, slices.Concat(name, []byte(":")))
}

// keyField returns bytes that are part of the notes of every event with an ordering key.
func keyField(key string) []byte {
	notes, _ := json.Marshal(parked.Notes{OrderingKey: []byte(tables.StoredKey(key))}) // Marshaling bytes can't fail.
	return notes[1 : len(notes)-1]
}

// loadOrderingKeys adds the ordering key to each row's claim.
func (t *Table) loadOrderingKeys(ctx context.Context, conn tables.Conn, rows []row) error {
	if len(rows) == 0 {
		return nil
	}

	list, ids := inListFunc(rows, func(r row) any { return r.id })
	query := t.expand("select id, {selectBytes context} from {schema}idempotency_parked {usePrimaryKey} where id in " +
		list + " {noLimit}")

	return tables.QueryEach(ctx, conn, func(result *sql.Rows) error {
		var id int64
		var notes []byte
		if err := result.Scan(&id, tables.Bytes{To: &notes}); err != nil {
			return err
		}

		i := slices.IndexFunc(rows, func(r row) bool { return r.id == id })
		rows[i].claim.OrderingKey = string(decodeNotes(notes).OrderingKey)
		return nil
	}, query, ids...)
}
