package parkedevents

import (
	"context"
	"fmt"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// CheckGate runs the gate for the claim that conn has just inserted, and stores the result in the
// context's [parked.Gate]. It does nothing if the claim has no gate.
//
// The gate is the check that keeps a message from overtaking parked events. It's closed if a queued
// event has the same ordering key or event ID. A retry is already at the head of its queue, so its
// gate instead checks that the event wasn't corrected or discarded after it was leased.
func (t *Table) CheckGate(ctx context.Context, conn tables.Conn, eventID string) error {
	gate := t.GateFrom(ctx)
	if gate == nil {
		return nil
	}

	gate.IsChecked = true
	if t.isMySQL(conn) {
		return t.checkGateOnMySQL(ctx, conn, gate, eventID)
	}

	query, args, dest := t.GateQuery(gate, eventID)
	return conn.Scan(ctx, query, args, dest)
}

// CheckGateAfter runs a statement and then the gate in a single round trip to PostgreSQL. It must
// not be used for a retry's gate.
func (t *Table) CheckGateAfter(
	ctx context.Context, conn tables.Conn, statement string, gate *parked.Gate, eventID string,
) error {
	// A multi-statement query can't have arguments, so the hashes are inlined, which is safe
	// because they're hexadecimal. Drivers report only the row count of such a query, so an open
	// gate returns one row and a closed gate none.
	query := fmt.Sprintf("select where not {schema}idempotency_parked_gate('%s', '%s')", GateArgs(gate, eventID)...)
	fillSchema := tables.In(t.tables.Schema)

	rows, err := tables.Affected(conn.ExecContext(ctx, statement+";\n"+fillSchema(query)))
	gate.IsChecked = true
	gate.IsClosed = err == nil && rows == 0
	return err
}

// GateFrom returns the gate that the middleware attached to a claim's context. It returns nil if
// there's none, or if the gate is meant for another store's tables.
func (t *Table) GateFrom(ctx context.Context) *parked.Gate {
	gate := parked.GateFrom(ctx)
	if gate == nil || !t.ownsGate(gate) {
		return nil
	}
	return gate
}

// ownsGate reports whether the gate's event would be parked in the same database and schema that t
// uses.
func (t *Table) ownsGate(gate *parked.Gate) bool {
	other, ok := gate.Table.(*Table)
	return ok && other.tables.Identity == t.tables.Identity && other.tables.Schema == t.tables.Schema
}

// GateQuery returns the gate's query, its arguments, and the field of the gate to scan the result
// into. Stores use it to pipeline the query right after the claim.
func (t *Table) GateQuery(gate *parked.Gate, eventID string) (query string, args []any, dest *bool) {
	if gate.Retry != nil {
		return t.Outdated, unchangedArgs(*gate.Retry), &gate.IsOutdated
	}
	return t.Gate, GateArgs(gate, eventID), &gate.IsClosed
}

// GateArgs returns the arguments for [Statements.Gate].
func GateArgs(gate *parked.Gate, eventID string) []any {
	return []any{hashQueue(gate.Name, gate.Key, eventID), hashEvent(gate.Name, eventID)}
}

// unchangedArgs returns the arguments for [isUnchanged] and [Statements.Outdated].
func unchangedArgs(e parked.Leased) []any {
	return []any{e.ID, hashEvent(e.Name, e.EventID), blob(e.Context)}
}
