package parkedevents

import (
	"context"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Gates holds the gates of a batch of claims, so that a single query can check them all. See
// [Table.CheckGate] for what a gate is.
type Gates struct {
	// pairs has each event's queue hash and event hash.
	pairs tables.KeyList

	byEventHash map[string]*parked.Gate
}

// GatesFrom returns the gates that the middleware attached to a batch's context, or nil if there
// are none for these tables.
func (t *Table) GatesFrom(ctx context.Context) *Gates {
	byEventID := parked.GatesFrom(ctx)

	gates := &Gates{byEventHash: make(map[string]*parked.Gate, len(byEventID))}
	for eventID, gate := range byEventID {
		// Retries never join a batch. If one did, its gate must stay unanswered, because this query
		// doesn't check whether a retry is outdated.
		if gate.Retry != nil || !t.ownsGate(gate) {
			continue
		}

		eventHash := hashEvent(gate.Name, eventID)
		gates.pairs = append(gates.pairs, [2]string{hashQueue(gate.Name, gate.Key, eventID), eventHash})
		gates.byEventHash[eventHash] = gate
	}

	if len(gates.pairs) == 0 {
		return nil
	}
	return gates
}

// CheckGates is like [Table.CheckGate], but for the claims of a batch.
func (t *Table) CheckGates(ctx context.Context, conn tables.Conn) error {
	gates := t.GatesFrom(ctx)
	if gates == nil {
		return nil
	}

	if t.isMySQL(conn) {
		return t.checkGatesOnMySQL(ctx, conn, gates)
	}
	return gates.runQuery(ctx, conn, t.Gates)
}

// runQuery runs a form of [Statements.Gates] and passes the result to [Gates.Read].
func (g *Gates) runQuery(ctx context.Context, conn tables.Conn, query string, leading ...any) error {
	rows, err := conn.QueryContext(ctx, query, g.Args()...) //nolint:rowserrcheck // Read checks it.
	if err != nil {
		return err
	}
	defer func() { _ = rows.Close() }()

	return g.Read(rows, leading...)
}

// Args returns the arguments for [Statements.Gates].
func (g *Gates) Args() []any {
	return []any{g.pairs}
}

// Read stores the result of [Statements.Gates] in the gates. If the rows start with additional
// columns, Read scans those into leading.
func (g *Gates) Read(rows tables.Rows, leading ...any) error {
	var (
		eventHash string
		isClosed  bool
	)
	columns := slices.Concat(leading, []any{&eventHash, &isClosed})

	for rows.Next() {
		if err := rows.Scan(columns...); err != nil {
			return err
		}
		if gate := g.byEventHash[eventHash]; gate != nil {
			gate.IsChecked = true
			gate.IsClosed = isClosed
		}
	}
	return rows.Err()
}
