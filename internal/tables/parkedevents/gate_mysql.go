package parkedevents

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

const (
	// secondConnTimeout is how long the gate waits for a second connection. Events always leave one
	// free, but the rest of the application may be using it.
	secondConnTimeout = time.Second

	// secondConnBackoff is how long the gate stops waiting on an exhausted pool after it failed to
	// get a connection. Otherwise, every event would be delayed by secondConnTimeout.
	secondConnBackoff = time.Minute

	// sessionColumns reveal whether a result may be stale. A session without autocommit may have an
	// old snapshot, and a proxy may have sent the query to a read-only replica.
	sessionColumns = "@@autocommit, @@read_only, @@innodb_read_only"
)

// sessionState holds the values of [sessionColumns].
type sessionState struct {
	autocommit     string
	readOnly       string
	engineReadOnly string
}

func (s *sessionState) scanTargets() []any {
	return []any{&s.autocommit, &s.readOnly, &s.engineReadOnly}
}

// sessionQuery runs a query that includes [sessionColumns], and scans those columns into session.
type sessionQuery func(conn tables.Conn, session *sessionState) error

// checkGateOnMySQL is the MySQL and Vitess part of [Table.CheckGate].
//
// A plain read in the event's transaction would fix the handler's snapshot before the handler has
// started, so the gate runs on a second connection. If that fails, it falls back to a locking read
// in the transaction. That's the last resort, because the locks make parking wait for the handler.
//
// Read Committed has no such snapshot, so there the store sends [Table.GateQuery] with the claim
// instead, if it can.
func (t *Table) checkGateOnMySQL(ctx context.Context, conn tables.Conn, gate *parked.Gate, eventID string) error {
	query, args, dest := t.GateQuery(gate, eventID)

	isCurrent := t.queryOnSecondConn(ctx, func(second tables.Conn, session *sessionState) error {
		// Neither gate query has an outer FROM clause, so more columns can be appended.
		columns := append([]any{dest}, session.scanTargets()...)
		return second.Scan(ctx, query+", "+sessionColumns+" limit 1", args, columns...)
	})
	if isCurrent {
		return nil
	}

	lockingQuery := "select {gate lock in share mode}"
	if gate.Retry != nil {
		lockingQuery = selectOutdated("lock in share mode")
	}
	return conn.Scan(ctx, t.expand(lockingQuery+" limit 1"), args, dest)
}

// checkGatesOnMySQL is like [Table.checkGateOnMySQL], but for the claims of a batch.
func (t *Table) checkGatesOnMySQL(ctx context.Context, conn tables.Conn, gates *Gates) error {
	query := t.expand("select " + sessionColumns + ", " + gatesOfPairs)

	isCurrent := t.queryOnSecondConn(ctx, func(second tables.Conn, session *sessionState) error {
		return gates.runQuery(ctx, second, query, session.scanTargets()...)
	})
	if isCurrent {
		return nil
	}

	lockingQuery := t.expand("select asked_event, {gateOfPair lock in share mode} from {hashPairs} {noLimit}")
	return gates.runQuery(ctx, conn, lockingQuery)
}

// queryOnSecondConn runs the query outside the event's transaction, and reports whether it got a
// result that's certain to be current. It drops errors, since callers fall back to a locking read.
func (t *Table) queryOnSecondConn(ctx context.Context, query sessionQuery) bool {
	var isCurrent bool
	err := t.tables.Access(func(db *sql.DB) error {
		if !t.mayGetSecondConn(db.Stats()) {
			return nil
		}

		connCtx, cancel := context.WithTimeout(ctx, secondConnTimeout)
		defer cancel()

		conn, err := db.Conn(connCtx)
		if err != nil {
			now := time.Now()
			t.secondConnFailedAt.Store(&now)
			return err
		}
		defer func() { _ = conn.Close() }()

		isCurrent, err = t.queryOrDiscardConn(conn, query)
		return err
	})
	return err == nil && isCurrent
}

// mayGetSecondConn reports whether it's worth asking the pool for another connection.
func (t *Table) mayGetSecondConn(pool sql.DBStats) bool {
	if pool.MaxOpenConnections == 1 {
		return false
	}
	// This includes an unlimited pool, whose maximum is 0, since the event's own connection is in
	// use.
	if pool.InUse != pool.MaxOpenConnections {
		return true
	}

	failedAt := t.secondConnFailedAt.Load()
	return failedAt == nil || time.Since(*failedAt) >= secondConnBackoff
}

// queryOrDiscardConn runs the query and reports whether its result is current. It removes the
// connection from the pool if the query fails or autocommit is off.
func (t *Table) queryOrDiscardConn(conn *sql.Conn, query sessionQuery) (bool, error) {
	var session sessionState
	err := query(t.tables.On(conn), &session)
	if err != nil || !tables.IsOn(session.autocommit) {
		t.tables.Discard(conn)
		return false, err
	}

	isReplica := tables.IsOn(session.readOnly) || tables.IsOn(session.engineReadOnly)
	return !isReplica, nil
}

// isMySQL reports whether conn leads to MySQL, either directly or through Vitess.
func (t *Table) isMySQL(conn tables.Conn) bool {
	_, isDirect := t.tables.Dialect.(tables.MySQL)
	return isDirect || conn.IsVitess()
}
