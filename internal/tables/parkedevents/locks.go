package parkedevents

import (
	"context"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// nameTx is a transaction that holds the lock on a name's row in idempotency_parked_name.
// Serializing changes this way keeps the queues and totals exact without having to count rows.
//
// A transaction that also needs claims must lock them first. Otherwise it would wait for a running
// handler while it blocks every other change to the name. The full lock order is claims, then one
// of the [coordinator]'s locks if needed, then the name.
type nameTx struct {
	*Table

	conn tables.Conn
	name string

	// revision increases each time the name is locked, so transactions commit in revision order.
	revision int64

	// total is the name's usage at the time it was locked.
	total usage
}

// withNameLock runs do in a new transaction that has locked the name. It may call do several times,
// and a database crash may undo the commit; see [mayBeLost].
func (t *Table) withNameLock(ctx context.Context, name string, do func(tx nameTx) error) error {
	return t.transact(ctx, t.tables.Writers, mayBeLost, func(conn tables.Conn) error {
		tx, err := t.lockName(ctx, conn, name)
		if err != nil {
			return err
		}
		return do(tx)
	})
}

// lockName locks a name for the rest of the transaction on conn, creating the name's row if
// necessary.
func (t *Table) lockName(ctx context.Context, conn tables.Conn, name string) (nameTx, error) {
	tx := nameTx{Table: t, conn: conn, name: name}
	err := conn.Scan(ctx, t.takeLock, []any{name}, &tx.revision, &tx.total.events, &tx.total.bytes)
	if err != nil {
		return nameTx{}, err
	}
	return tx, nil
}

func (tx nameTx) exec(ctx context.Context, statement string, args ...any) error {
	_, err := tx.conn.ExecContext(ctx, statement, args...)
	return err
}

// execOnRows completes an UPDATE or DELETE with a WHERE clause for the given rows, and runs it.
func (tx nameTx) execOnRows(ctx context.Context, rows []row, statement string) error {
	list, ids := inListFunc(rows, func(r row) any { return r.id })
	return tx.exec(ctx, tx.expand(statement+" where id in "+list+" {noLimit}"), ids...)
}

// addToNameTotal adds delta to the totals in the name's row. It doesn't update tx.total.
func (tx nameTx) addToNameTotal(ctx context.Context, delta usage) error {
	return tx.exec(ctx, tx.addUsage, delta.events, delta.bytes, tx.name)
}

// lockClaim waits for running deliveries of an event, and makes later ones wait for the transaction
// on conn. It reports whether the event has a committed claim.
//
// It does so by inserting the claim and deleting it again, which leaves the key locked without
// marking the event as processed.
func (t *Table) lockClaim(ctx context.Context, conn tables.Conn, key idempotency.Key) (isClaimed bool, err error) {
	if key.EventID == "" {
		return false, nil
	}

	inserted, err := tables.Affected(conn.ExecContext(ctx, t.holdClaim, key.SubscriberID, key.EventID))
	if err != nil {
		return false, err
	}
	if inserted == 0 {
		return true, nil
	}

	_, err = conn.ExecContext(ctx, t.dropClaim, key.SubscriberID, key.EventID)
	return false, err
}

// coordinator makes a name's most frequent transactions wait inside the process rather than on the
// name's row, where PostgreSQL would wake every waiter after each commit. Its locks are channels so
// that waiting can be canceled.
type coordinator struct {
	// parkLock is held by [Table.Park] from just before it locks the name until it's ready to
	// commit.
	parkLock chan struct{}

	// finishLock is held by the call to [Table.Finish] that's running a transaction.
	finishLock chan struct{}

	// finishRequests is how other calls hand their events to the holder of finishLock.
	finishRequests chan *finishRequest
}

func (t *Table) coordinatorFor(name string) coordinator {
	c, ok := t.coordinators.Load(name)
	if !ok {
		c, _ = t.coordinators.LoadOrStore(name, coordinator{
			parkLock:       make(chan struct{}, 1),
			finishLock:     make(chan struct{}, 1),
			finishRequests: make(chan *finishRequest),
		})
	}
	return c.(coordinator) //nolint:forcetypeassert // Nothing else is stored.
}

func (c coordinator) lockPark(ctx context.Context) error {
	select {
	case c.parkLock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c coordinator) unlockPark() {
	<-c.parkLock
}
