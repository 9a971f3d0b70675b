package claims

import (
	"context"
	"database/sql"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// duplicates describes the events in a batch that are already claimed.
type duplicates struct {
	records []*idempotency.Record

	// hasStandbys is set if the server has synchronous standbys, which may not have the claims yet.
	hasStandbys bool
}

// readDuplicates returns the records of the events in a batch that are already claimed, once it's
// safe to ack them.
func (t *Table) readDuplicates(ctx context.Context, batch []idempotency.Claim) ([]*idempotency.Record, error) {
	var found duplicates
	err := t.tables.WithConn(ctx, t.tables.Writers, func(conn *sql.Conn) error {
		// A replica may still have a claim that an operator has deleted. A read-write transaction
		// rules that out, because proxies send it to the primary and replicas reject it.
		err := tables.InTx(ctx, t.tables.Dialect, conn, func() error {
			var err error
			found, err = t.queryDuplicates(ctx, t.tables.On(conn), batch)
			return err
		})
		if err != nil {
			return err
		}
		if !found.hasStandbys {
			return nil
		}

		// Wait on the same connection. After a failover, a new one could reach a server that
		// doesn't have these claims.
		return tables.AwaitStandbys(ctx, func(ctx context.Context, statement string) (int64, error) {
			return tables.Affected(conn.ExecContext(ctx, statement))
		})
	})
	if err != nil {
		return nil, err
	}
	return found.records, nil
}

// queryDuplicates reads the existing records for a batch, whose claims
// all have the same subscriber ID.
func (t *Table) queryDuplicates(
	ctx context.Context,
	conn tables.Conn,
	batch []idempotency.Claim,
) (duplicates, error) {
	found, keysWithMessages, err := t.queryBatchRecords(ctx, conn, batch)
	if err != nil {
		return duplicates{}, err
	}

	// Batch handlers don't return messages, so these can only come from an earlier version of the
	// handler. That's rare enough to afford a query for each event.
	for _, key := range keysWithMessages {
		record, err := t.queryRecordWithMessages(ctx, conn, key)
		if err != nil {
			return duplicates{}, err
		}
		if record != nil {
			found.records = append(found.records, record)
		}
	}
	return found, nil
}

// queryBatchRecords runs [Statements.records]. That query doesn't read stored messages, so for
// events that have some, it returns their keys instead of their records.
func (t *Table) queryBatchRecords(
	ctx context.Context,
	conn tables.Conn,
	batch []idempotency.Claim,
) (duplicates, []idempotency.Key, error) {
	keys := make(tables.KeyList, len(batch))
	for i, claim := range batch {
		keys[i] = [2]string{claim.SubscriberID, claim.EventID}
	}

	rows, err := conn.QueryContext(ctx, t.records, keys)
	if err != nil {
		return duplicates{}, nil, err
	}
	defer func() { _ = rows.Close() }()

	var (
		found            duplicates
		keysWithMessages []idempotency.Key
	)
	for rows.Next() {
		row, err := scanBatchRecord(rows, batch[0].SubscriberID)
		if err != nil {
			return duplicates{}, nil, err
		}

		found.hasStandbys = row.hasStandbys
		if row.hasMessages {
			keysWithMessages = append(keysWithMessages, row.record.Key)
		} else {
			found.records = append(found.records, row.record)
		}
	}
	if err := rows.Err(); err != nil {
		return duplicates{}, nil, err
	}
	return found, keysWithMessages, nil
}

// queryRecordWithMessages reads one event's full record in the current transaction. It returns nil
// if there is no claim.
func (t *Table) queryRecordWithMessages(
	ctx context.Context,
	conn tables.Conn,
	key idempotency.Key,
) (*idempotency.Record, error) {
	// Skip the ROLLBACK that Record starts with in some dialects.
	query := tables.LastStatement(t.Record)

	//nolint:rowserrcheck // ReadRecord checks rows.Err.
	rows, err := conn.QueryContext(ctx, query, key.SubscriberID, key.EventID)
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()

	record, _, err := ReadRecord(rows, key)
	return record, err
}
