package parkedevents

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
	"github.com/watermill-idempotency/idempotency/internal/tables/audit"
)

// isUnprocessed is true for a parked event p in any of these cases:
//
//   - It was parked despite an existing claim, as a conflict is.
//   - It has no claim.
//   - Its claim comes from a discard. The argument is a pattern for the topics of such claims.
//   - Its claim belongs to another message: both have a fingerprint, and the two differ.
//
// Otherwise, its handler committed before the discard got the claim.
const isUnprocessed = `(despite_claim or coalesce((
		select c.topic like ? or coalesce(c.fingerprint <> p.fingerprint, false)
		from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id
	), true))`

// Discard implements [parked.Operator]. Besides deleting the events, it claims them, so that a
// redelivery is skipped as a duplicate.
func (t *Table) Discard(ctx context.Context, s parked.Selection) (int64, error) {
	discarded, err := t.applyToSelection(ctx, s, t.discardBatch)
	return discarded, tables.WrapError("discard parked events", err)
}

func (t *Table) discardBatch(ctx context.Context, batch eventSet) (int64, error) {
	return t.transactAudited(ctx, t.eventLimit, func(conn tables.Conn) ([]audit.Subject, error) {
		return t.discardInTx(ctx, conn, batch)
	})
}

// discardInTx claims and deletes the batch's events, and returns those that no handler has
// processed. Claims have to be locked before the name, so it reads the rows once to find their
// claims and again under the name's lock.
func (t *Table) discardInTx(ctx context.Context, conn tables.Conn, batch eventSet) ([]audit.Subject, error) {
	before, err := t.findRows(ctx, conn, batch.ids, batch.filter)
	if err != nil || len(before) == 0 {
		return nil, err
	}

	if err := t.loadOrderingKeys(ctx, conn, before); err != nil {
		return nil, err
	}
	toClaim, err := t.claimableRows(ctx, conn, before)
	if err != nil {
		return nil, err
	}
	if err := t.lockOrInsertClaims(ctx, conn, before, toClaim); err != nil {
		return nil, err
	}

	tx, err := t.lockName(ctx, conn, batch.name)
	if err != nil {
		return nil, err
	}
	rows, err := tx.rereadForDiscard(ctx, batch, before, toClaim)
	if err != nil {
		return nil, err
	}

	discarded, err := tx.auditSubjectsWhere(ctx, rows, isUnprocessed, parked.DiscardedPrefix+"%")
	if err != nil {
		return nil, err
	}
	if _, err := tx.deleteRows(ctx, rows); err != nil {
		return nil, err
	}

	// If this didn't free enough space, the next attempt to park a held message marks the name as
	// full again.
	if err := tx.clearFull(ctx); err != nil {
		return nil, err
	}
	return discarded, nil
}

// claimableRows returns one row for each event ID that will have no parked messages left once rows
// are deleted. Other event IDs must not be claimed, or the messages that stay parked could be
// skipped as duplicates.
func (t *Table) claimableRows(ctx context.Context, conn tables.Conn, rows []row) ([]row, error) {
	withID := slices.DeleteFunc(slices.Clone(rows), func(r row) bool { return r.claim.EventID == "" })
	if len(withID) == 0 {
		return nil, nil
	}

	// The condition on bytes is always true. Without it the index would cover the query, and stale
	// statistics would make MySQL scan the whole index.
	list, args := inListFunc(withID, func(r row) any { return r.eventHash })
	query := t.expand("select event_hash from {schema}idempotency_parked {useIndex event} where event_hash in " + list +
		" and bytes >= 0 {noLimit}")
	parkedHashes, err := tables.QueryAll(ctx, conn, tables.ScanValue[string], query, args...)
	if err != nil {
		return nil, err
	}

	remaining := make(map[string]int)
	for _, hash := range parkedHashes {
		remaining[hash]++
	}

	var claimable []row
	for _, r := range withID {
		remaining[r.eventHash]--
		if remaining[r.eventHash] == 0 {
			claimable = append(claimable, r)
		}
	}
	return claimable, nil
}

// lockOrInsertClaims waits for any running attempts at the rows' events. It inserts a claim for the
// rows in toClaim, and only locks the claims of the others.
func (t *Table) lockOrInsertClaims(ctx context.Context, conn tables.Conn, rows, toClaim []row) error {
	// Two discards would deadlock if they took their claims in different orders.
	sorted := slices.SortedFunc(slices.Values(rows), func(a, b row) int {
		return cmp.Compare(a.claim.EventID, b.claim.EventID)
	})

	// Consecutive inserts share a statement, which is sent before the next lock to keep that order.
	var pending []row
	for _, r := range sorted {
		if slices.ContainsFunc(toClaim, func(other row) bool { return other.id == r.id }) {
			pending = append(pending, r)
			continue
		}

		if err := t.insertDiscardClaims(ctx, conn, pending); err != nil {
			return err
		}
		pending = nil

		if _, err := t.lockClaim(ctx, conn, r.claim.Key); err != nil {
			return err
		}
	}
	return t.insertDiscardClaims(ctx, conn, pending)
}

// insertDiscardClaims inserts claims that mark the rows' events as discarded. Existing claims stay
// as they are.
func (t *Table) insertDiscardClaims(ctx context.Context, conn tables.Conn, rows []row) error {
	if len(rows) == 0 {
		return nil
	}

	var (
		values []string
		args   []any
	)
	for _, r := range rows {
		topic := parked.DiscardedPrefix + r.claim.Topic
		values = append(values, "(?, ?, ?, ?, ?, {claimTime})")
		args = append(args, r.claim.SubscriberID, r.claim.EventID, topic,
			tables.Nullable(r.claim.Fingerprint), tables.KeyArg(r.claim.OrderingKey))
	}

	statement := t.expand(insertClaims + strings.Join(values, ", ") + " {orNothing}")
	_, err := conn.ExecContext(ctx, statement, args...)
	return err
}

// rereadForDiscard returns the batch's current rows. It returns [errRestartTx] if the claims that
// we took based on the earlier read are no longer the right ones.
func (tx nameTx) rereadForDiscard(ctx context.Context, batch eventSet, before, claimed []row) ([]row, error) {
	rows, err := tx.findRows(ctx, tx.conn, batch.ids, batch.filter)
	if err != nil {
		return nil, err
	}

	// A retry may have saved a different event ID in the meantime, and may be holding that claim.
	if !slices.EqualFunc(rows, before, func(a, b row) bool { return a.claim.Key == b.claim.Key }) {
		return nil, errRestartTx
	}

	// Another message with one of the event IDs may have been parked while we waited for the
	// claims.
	claimable, err := tx.claimableRows(ctx, tx.conn, rows)
	if err != nil {
		return nil, err
	}
	if len(claimable) < len(claimed) {
		return nil, errRestartTx
	}
	return rows, nil
}
