package claims

import (
	"context"
	"database/sql"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ProducedArgs returns the arguments of [Statements.Produce] for each time that it has to run.
func (t *Table) ProducedArgs(key idempotency.Key, mark string, produced []*message.Message) (args [][]any) {
	for batch := range slices.Chunk(produced, t.produceSize) {
		uuids, metadata, payloads := make([]string, len(batch)), make([][]byte, len(batch)), make([][]byte, len(batch))
		for i, msg := range batch {
			// The append turns a nil payload, which would be NULL, into an empty one.
			uuids[i], metadata[i], payloads[i] = msg.UUID, tables.EncodeMetadata(msg), append([]byte{}, msg.Payload...)
		}
		n := len(args) * t.produceSize
		if t.produceSize == 1 {
			args = append(args, []any{key.SubscriberID, key.EventID, n, uuids[0], metadata[0], payloads[0], mark})
		} else {
			args = append(args, []any{key.SubscriberID, key.EventID, n, uuids, metadata, payloads, mark})
		}
	}
	return args
}

// DeleteProduced implements [idempotency.Store], with one statement.
func (t *Table) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if len(keys) == 0 {
		return nil
	}
	list := make(tables.KeyList, len(keys))
	for i, key := range keys {
		list[i] = [2]string{key.SubscriberID, key.EventID}
	}
	// Servers lock the rows in the order of the list. Two instances with different orders would deadlock.
	slices.SortFunc(list, func(a, b [2]string) int { return slices.Compare(a[:], b[:]) })
	remove := func(conn tables.Conn) error {
		_, err := conn.ExecContext(ctx, t.deleteProduced, list)
		return err
	}
	if all := t.tables.AllShards(); all != nil {
		return tables.Describe("delete returned messages", all.Lend(ctx, nil, func(conn *sql.Conn) error { return remove(all.On(conn)) }))
	}
	return tables.Describe("delete returned messages", t.tables.Write(ctx, remove))
}
