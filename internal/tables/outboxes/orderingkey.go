package outboxes

import (
	"context"
	"database/sql"
	"encoding/json"
	"math"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

const (
	// keyScanBatch is how many messages one query of a scan covers.
	keyScanBatch = 5000

	// keyScanTime is how long a scan of one table keeps starting queries.
	keyScanTime = 2 * time.Second
)

// KeyScan is what [Tables.ScanForKey] found in an outbox, or in its table of delayed or set-aside
// messages.
type KeyScan struct {
	Table string

	// Messages have no content, and are in order of their numbers.
	Messages []Message

	// Scanned is the least number of messages that an incomplete scan has covered.
	Scanned    int64
	IsComplete bool

	// Err is why the table couldn't be read, if it couldn't.
	Err error
}

// ScanForKey looks for an ordering key's messages in every table that has messages, until it has
// found limit in that table or its time is up. No index helps, because the key is inside the
// envelope, in the metadata with one of the names.
func (t *Tables) ScanForKey(ctx context.Context, names []audit.KeyName, orderingKey string, limit int) ([]KeyScan, error) {
	var boxes []outbox
	err := withLimit(ctx, func(ctx context.Context, _ *time.Timer) (err error) {
		boxes, err = t.discover(ctx)
		return err
	})

	var scans []KeyScan
	for _, box := range boxes {
		// In this order, a message that falls due or is set aside meanwhile is found in at least one table.
		sources := []messageTable{t.tableOf(box), t.tableOf(box.aside())}
		if box.delayed != nil {
			sources = slices.Insert(sources, 0, t.delayedTableOf(box))
		}

		for _, table := range sources {
			scan := KeyScan{Table: table.name()}
			scanErr := withLimit(ctx, func(ctx context.Context, _ *time.Timer) error {
				return t.scanTable(ctx, table, keyFilter{names: names, key: orderingKey, limit: limit}, &scan)
			})
			if !table.isRuledOutBy(scanErr) {
				scan.Err = table.readError(scanErr)
				scans = append(scans, scan)
			}
		}
	}
	return scans, err
}

func (t *Tables) scanTable(ctx context.Context, table messageTable, filter keyFilter, scan *KeyScan) error {
	deadline := time.Now().Add(keyScanTime)

	var batch numberRange
	for time.Now().Before(deadline) {
		batch = numberRange{after: batch.last, last: math.MaxInt64}
		err := t.read(ctx, table.outbox, table.nthNumber, []any{batch.after, keyScanBatch - 1}, func(row *sql.Rows) error {
			return row.Scan(&batch.last)
		})
		if err != nil {
			return err
		}

		found, err := t.readWithKey(ctx, table, batch, filter, filter.limit-len(scan.Messages))
		scan.Messages = append(scan.Messages, found...)
		if err != nil || len(scan.Messages) == filter.limit {
			return err
		}
		if batch.last == math.MaxInt64 {
			scan.IsComplete = true
			return nil
		}
		scan.Scanned += keyScanBatch
	}
	return nil
}

// readWithKey returns up to limit of a batch's messages that pass the filter.
func (t *Tables) readWithKey(
	ctx context.Context, table messageTable, batch numberRange, filter keyFilter, limit int,
) ([]Message, error) {
	var found []Message
	scan := func(row *sql.Rows) error {
		var msg Message
		envelope, err := scanEnvelope(row, &msg.Number, table.timeOf(&msg), &msg.Stamp)
		if err != nil || len(found) == limit || !filter.matches(envelope.Metadata) {
			return err
		}

		msg.fillFrom(envelope, NoContent)
		found = append(found, msg)
		return nil
	}

	statement := tables.Placeholders{"bytes": table.envelopeBytes()}.Expand(table.readContaining)
	err := t.readEnvelopes(table, statement, false, func(query string) error {
		found = nil
		return t.read(ctx, table.outbox, query, []any{batch.after, batch.last, filter.needle()}, scan)
	})
	return found, err
}

// keyFilter selects the messages with an ordering key.
type keyFilter struct {
	names keyNames
	key   string
	limit int
}

func (f keyFilter) matches(metadata message.Metadata) bool {
	return slices.ContainsFunc(f.names, func(k audit.KeyName) bool {
		return tables.StoredKey(metadata.Get(k.Name)) == tables.StoredKey(f.key)
	})
}

// needle returns bytes that every matching envelope contains, so that the database can skip the
// others. It uses only as much of the key as all JSON encoders write alike.
func (f keyFilter) needle() []byte {
	// A long key may have been given in its stored form, of which only the start is the key's own.
	const maxBytes = 100

	needle := []byte(`"`)
	for _, char := range f.key {
		encoded, _ := json.Marshal(string(char)) // Marshaling a string can't fail.
		if len(needle) > maxBytes || string(encoded) != `"`+string(char)+`"` {
			return needle
		}
		needle = append(needle, string(char)...)
	}
	return append(needle, '"')
}

// keyNames are the names of the metadata that the database's services use as ordering keys.
type keyNames []audit.KeyName

// keyNamesForAudit does without the names after an error, since the audit log is best effort.
func (t *Tables) keyNamesForAudit(ctx context.Context) keyNames {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	log, err := audit.New(t.tables)
	if err != nil {
		return nil
	}
	names, _ := log.KeyNames(ctx)
	return names
}

// keyOf returns a message's ordering key in its stored form, or "" if it has none.
func (names keyNames) keyOf(metadata message.Metadata) string {
	for _, name := range names {
		if key := metadata.Get(name.Name); key != "" {
			return tables.StoredKey(key)
		}
	}
	return ""
}
