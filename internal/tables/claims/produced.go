package claims

import (
	"context"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// ProducedArgs returns the arguments for storing the messages that a handler returned. Run
// [Statements.Produce] once with each element of the result. mark is the claim's [Claimed.Mark].
func (t *Table) ProducedArgs(key idempotency.Key, mark string, produced []*message.Message) [][]any {
	var args [][]any
	for chunk := range slices.Chunk(produced, t.produceSize) {
		uuids := make([]string, len(chunk))
		metadata := make([][]byte, len(chunk))
		payloads := make([][]byte, len(chunk))
		for i, msg := range chunk {
			uuids[i] = msg.UUID
			metadata[i] = tables.EncodeMetadata(msg)

			// A nil payload would be sent as NULL.
			payloads[i] = msg.Payload
			if msg.Payload == nil {
				payloads[i] = []byte{}
			}
		}

		offset := len(args) * t.produceSize
		if t.produceSize == 1 {
			// A dialect that inserts one message at a time takes plain values instead of arrays.
			args = append(args, []any{key.SubscriberID, key.EventID, offset, uuids[0], metadata[0], payloads[0], mark})
		} else {
			args = append(args, []any{key.SubscriberID, key.EventID, offset, uuids, metadata, payloads, mark})
		}
	}
	return args
}

// DeleteProduced implements [idempotency.Store]. It deletes the messages of all the events with one
// statement.
func (t *Table) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	if len(keys) == 0 {
		return nil
	}

	// Servers lock rows in the order of the list, so two instances that used different orders could
	// deadlock.
	list := sortedKeyList(keys)

	err := t.tables.WriteAllShards(ctx, t.deleteProduced, list)
	return tables.WrapError("delete returned messages", err)
}

func sortedKeyList(keys []idempotency.Key) tables.KeyList {
	list := make(tables.KeyList, len(keys))
	for i, key := range keys {
		list[i] = [2]string{key.SubscriberID, key.EventID}
	}

	slices.SortFunc(list, func(a, b [2]string) int {
		return slices.Compare(a[:], b[:])
	})
	return list
}
