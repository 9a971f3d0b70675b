package parked

import "context"

// Gate is the check that keeps a new event from overtaking a parked one. An event's gate is closed
// if a parked event has the same ordering key or event ID, and open otherwise. The name matches the
// SQL function idempotency_parked_gate.
//
// Any instance can park an event, so only the database knows whether a gate is closed. The check
// therefore runs along with each claim:
//
//  1. Package parking creates a Gate and sets Table, Name, Key and Retry.
//  2. The store fills in the other fields, provided that its Claim returns a transaction.
//  3. [Parker.Admit] reads the result. If the gate is closed, the handler doesn't run, and the
//     event is parked [Behind] the earlier one.
type Gate struct {
	// Table is where the event would be parked. A store that uses different tables ignores the
	// gate.
	Table ConsumerTable

	// Name and Key are as in [Event].
	Name string
	Key  string

	// Retry is nil if the message comes from the broker. A retry is already the first event of its
	// ordering key, so the store sets IsOutdated for it instead of IsClosed.
	Retry *Leased

	// IsChecked reports whether the store has run the check. Without it, an ignored gate would
	// look open.
	IsChecked bool

	// IsClosed reports whether the event has to wait behind a parked one.
	IsClosed bool

	// IsOutdated reports whether Retry's row is gone, or now has a different payload or event ID.
	// The lease can't rule that out, because it may expire unnoticed. Corrections and discards wait
	// for the claim, so the result stays valid until the transaction ends.
	IsOutdated bool
}

// gateKey is the context key for a claim's [Gate]. [Parker.WithGate] sets the value, and the stores
// read it through package parkedevents. It can't be an argument because Claim belongs to the public
// Store interface.
type gateKey struct{}

// WithGate returns a context that makes a store's Claim check gate. A nil gate hides any gate
// that's already in ctx.
func WithGate(ctx context.Context, gate *Gate) context.Context {
	return context.WithValue(ctx, gateKey{}, gate)
}

// GateFrom returns the gate that was passed to [WithGate], or nil.
func GateFrom(ctx context.Context) *Gate {
	gate, _ := ctx.Value(gateKey{}).(*Gate)
	return gate
}

// gatesKey is the equivalent of [gateKey] for ClaimBatch. Package batch sets the value, and the
// stores read it through package parkedevents.
type gatesKey struct{}

// WithGates returns a context that makes a store's ClaimBatch check gates. The map is keyed by
// event ID, and omits events that have no gate.
func WithGates(ctx context.Context, gates map[string]*Gate) context.Context {
	return context.WithValue(WithGate(ctx, nil), gatesKey{}, gates)
}

// GatesFrom returns the gates that were passed to [WithGates], or nil.
func GatesFrom(ctx context.Context) map[string]*Gate {
	gates, _ := ctx.Value(gatesKey{}).(map[string]*Gate)
	return gates
}
