package batch

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/core/event"
	"github.com/watermill-idempotency/idempotency/internal/core/transaction"
	"github.com/watermill-idempotency/idempotency/internal/parked"
)

// claim lets the store look for duplicates first if the last batch had some. One duplicate would waste the inserts of all events, and a
// wrong guess costs only a short transaction that reads.
func (r *Runner) claim(ctx context.Context, h *Handler, members []*Member) (transaction.Tx, []*event.Record, error) {
	areUnchecked := false
	for _, m := range members {
		areUnchecked, m.isChecked = areUnchecked || !m.isChecked, true
	}
	if areUnchecked && h.hadDuplicates.Load() {
		ctx = transaction.ExpectDuplicates(ctx)
	}
	tx, records, err := r.Store.ClaimBatch(withGates(ctx, members), claimsOf(members))
	if areUnchecked {
		h.hadDuplicates.Store(len(records) > 0)
	}
	return tx, records, err
}

// claimsOf sorts the claims, because instances that inserted them in different orders would deadlock.
// On MariaDB, sorted claims can still deadlock after a rollback, and their events then run again.
func claimsOf(members []*Member) []event.Claim {
	claims := make([]event.Claim, len(members))
	for i, m := range members {
		claims[i] = m.Claim
	}
	slices.SortFunc(claims, func(a, b event.Claim) int { return cmp.Compare(a.EventID, b.EventID) })
	return claims
}

// withGates lets the claim ask which events have parked ones before them.
func withGates(ctx context.Context, members []*Member) context.Context {
	gates := make(map[string]*parked.Gate)
	for _, m := range members {
		if gate := m.Parker.NewGate(); gate != nil {
			gates[m.Claim.EventID] = gate
		}
	}
	return parked.WithGates(ctx, gates)
}

// noteDuplicates gives the records to their members.
func (r *Runner) noteDuplicates(members []*Member, records []*event.Record, took event.Durations) error {
	byID := make(map[string]*event.Record, len(records))
	for _, record := range records {
		byID[record.EventID] = record
	}
	err := errors.New("the store's ClaimBatch returned neither a transaction nor the record of a duplicate")
	for _, m := range members {
		if record := byID[m.Claim.EventID]; record != nil && m.result.Duplicate == nil {
			m.result, err = Result{Duplicate: record, UnknownCommit: m.result.UnknownCommit, Size: len(members), Took: took}, nil
			// A conflict fails in its own delivery, and later events of its ordering key wait for that.
			if r.Events.CheckConflict(m.Msg, m.Claim.Fingerprint, record) != nil {
				m.verdict = alone
			}
		}
	}
	return err
}
