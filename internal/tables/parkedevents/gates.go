package parkedevents

import (
	"context"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Gates are the gates of a batch, which one query answers.
type Gates struct {
	// pairs has the arguments of [Statements.Gate] for each event.
	pairs   tables.KeyList
	byEvent map[string]*parked.Gate
}

// GatesFrom returns the gates of a batch, or nil if it has none for these tables.
func (p *Table) GatesFrom(ctx context.Context) *Gates {
	all := parked.GatesFrom(ctx)
	g := &Gates{byEvent: make(map[string]*parked.Gate, len(all))}
	for eventID, gate := range all {
		// Retries never join a batch. If one did, it must not pass without the check of its row.
		if gate.Retry == nil && p.mayAnswer(gate) {
			event := hashOf(gate.Name, eventID)
			g.pairs, g.byEvent[event] = append(g.pairs, [2]string{lineOf(gate.Name, gate.Key, eventID), event}), gate
		}
	}
	if len(g.pairs) == 0 {
		return nil
	}
	return g
}

// Args returns the arguments of [Statements.Gates].
func (g *Gates) Args() []any { return []any{g.pairs} }

// Read answers the gates. If the query has further columns before its own, Read scans them into before.
func (g *Gates) Read(rows tables.Rows, before ...any) error {
	var event string
	var isClosed bool
	for columns := append(before, &event, &isClosed); rows.Next(); {
		if err := rows.Scan(columns...); err != nil {
			return err
		}
		if gate := g.byEvent[event]; gate != nil {
			gate.IsAnswered, gate.IsClosed = true, isClosed
		}
	}
	return rows.Err()
}

// AnswerGates is [Table.AnswerGate] for the claims of a batch.
func (p *Table) AnswerGates(ctx context.Context, conn tables.Conn) error {
	gates := p.GatesFrom(ctx)
	if gates == nil {
		return nil
	}
	ask := func(on tables.Conn, text string, before ...any) error {
		rows, err := on.QueryContext(ctx, text, gates.Args()...) //nolint:rowserrcheck // Read checks it.
		if err != nil {
			return err
		}
		defer func() { _ = rows.Close() }()
		return gates.Read(rows, before...)
	}
	if !p.hasSnapshots(conn) {
		return ask(conn, p.Gates)
	}
	withSession := p.expand("select " + sessionColumns + ", " + gatesOfPairs)
	if p.askBeside(ctx, func(beside tables.Conn, session ...any) error { return ask(beside, withSession, session...) }) {
		return nil
	}
	return ask(conn, p.expand("select asked_event, {gateOfPair lock in share mode} from {pairs} {bounded}"))
}
