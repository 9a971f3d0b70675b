package claims

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/core/wait"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// lookTimeout is far more than a healthy database needs to look for the duplicates of a batch.
const lookTimeout = 5 * time.Second

// OthersInserter inserts the further claims of a batch into the transaction of its first. It reports whether all were new.
type OthersInserter func(first idempotency.Tx, others []idempotency.Claim) (areNew bool, err error)

// ClaimBatch implements [idempotency.BatchStore] for a store. The first claim is an ordinary one. So a batch gets its connection, its
// isolation level and its checks in the same way as an event.
func (t *Table) ClaimBatch(ctx context.Context, store idempotency.Store, batch []idempotency.Claim, insert OthersInserter) (idempotency.Tx, []*idempotency.Record, error) {
	if len(batch) == 0 {
		return nil, nil, errors.New("the batch is empty")
	}
	if transaction.ExpectsDuplicates(ctx) {
		if records := t.lookFirst(ctx, batch); len(records) > 0 {
			return nil, records, nil
		}
	}
	tx, _, err := store.Claim(ctx, batch[0])
	if tx != nil {
		var areNew bool
		if areNew, err = insert(tx, batch[1:]); areNew && err == nil {
			return tx, nil, nil
		}
		cleanup, cancel := wait.Detached(ctx)
		defer cancel()
		// If ROLLBACK fails, the store closes the connection, which rolls back as well.
		_ = tx.Rollback(cleanup)
	}
	if err != nil {
		return nil, nil, err
	}
	records, err := t.readRecords(ctx, batch)
	if err == nil && len(records) == 0 {
		err = errPurged
	}
	return nil, records, err
}

// InsertOthers is an [OthersInserter] for database/sql. It takes the mark of the first claim.
func (t *Table) InsertOthers(ctx context.Context, conn tables.Conn, others []idempotency.Claim, mark string) (areNew bool, err error) {
	if len(others) == 0 {
		return true, nil
	}
	inserted, err := t.insertOthers(ctx, conn, t.ClaimOthers, others, mark)
	if t.tables.IsDuplicate(err) {
		return false, nil
	}
	return inserted == int64(len(others)), err
}

// lookFirst only saves time. It leaves all trouble to the claim that follows, which can say what is wrong with the pool or the server.
func (t *Table) lookFirst(ctx context.Context, batch []idempotency.Claim) []*idempotency.Record {
	ctx, cancel := context.WithTimeout(ctx, lookTimeout)
	defer cancel()
	records, _ := t.readRecords(ctx, batch)
	return records
}

// readRecords returns the records of those events that have one.
//
// It reads in a transaction that could write, which a proxy sends to the primary and a replica refuses. A replica may still have a claim
// that an operator has deleted. The wait for standbys uses the same connection. After a failover, a new one would lead to a server
// that may lack the claims.
func (t *Table) readRecords(ctx context.Context, batch []idempotency.Claim) (records []*idempotency.Record, err error) {
	err = t.tables.Lend(ctx, t.tables.Writers, func(conn *sql.Conn) error {
		var hasStandbys bool
		err := tables.InTx(ctx, t.tables.Dialect, conn, func() (err error) {
			records, hasStandbys, err = t.queryRecords(ctx, t.tables.On(conn), batch)
			return err
		})
		if err != nil || !hasStandbys {
			return err
		}
		return tables.AwaitStandbys(ctx, func(ctx context.Context, statement string) (int64, error) {
			return tables.Affected(conn.ExecContext(ctx, statement))
		})
	})
	if err != nil {
		return nil, err
	}
	return records, nil
}

func (t *Table) queryRecords(ctx context.Context, conn tables.Conn, batch []idempotency.Claim) (records []*idempotency.Record, hasStandbys bool, err error) {
	keys := make(tables.KeyList, len(batch))
	for i, c := range batch {
		keys[i] = [2]string{c.SubscriberID, c.EventID}
	}
	rows, err := conn.QueryContext(ctx, t.records, keys)
	if err != nil {
		return nil, false, err
	}
	defer func() { _ = rows.Close() }()
	var withMessages []idempotency.Key
	for rows.Next() {
		r := &idempotency.Record{Claim: idempotency.Claim{Key: batch[0].Key}}
		var hasMessages bool
		if err := rows.Scan(&r.EventID, tables.Timestamp{To: &r.ClaimedAt}, &r.Topic, tables.Bytes{To: &r.Fingerprint}, &hasMessages, &hasStandbys); err != nil {
			return nil, false, err
		}
		if hasMessages {
			withMessages = append(withMessages, r.Key)
		} else {
			records = append(records, r)
		}
	}
	if err := rows.Err(); err != nil {
		return nil, false, err
	}
	// Only an earlier version of a handler can have stored messages, so a query for each is quick enough.
	for _, key := range withMessages {
		record, err := t.queryRecord(ctx, conn, key)
		if err != nil {
			return nil, false, err
		}
		if record != nil {
			records = append(records, record)
		}
	}
	return records, hasStandbys, nil
}

// queryRecord sends only the last statement of [Statements.Record], because the one before would roll back.
func (t *Table) queryRecord(ctx context.Context, conn tables.Conn, key idempotency.Key) (*idempotency.Record, error) {
	rows, err := conn.QueryContext(ctx, tables.LastStatement(t.Record), key.SubscriberID, key.EventID) //nolint:rowserrcheck // ReadRecord checks it.
	if err != nil {
		return nil, err
	}
	defer func() { _ = rows.Close() }()
	record, _, err := ReadRecord(rows, key)
	return record, err
}
