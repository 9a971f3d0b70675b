package parkedevents

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/watermill-idempotency/idempotency/internal/fault"
	"github.com/watermill-idempotency/idempotency/internal/parked"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// maxActionBatch limits how many events one transaction retries or discards, because consumers wait
// for the name's lock in the meantime.
const maxActionBatch = 200

// isHalfDone matches an event whose handler committed part of its work. It takes
// [fault.HalfDoneText] and looks for it in the stored error, so that text must not change.
const isHalfDone = "despite_claim and {bytesContain error}"

// eventSet is a set of events, all with the same name, that are to be retried or discarded.
type eventSet struct {
	name string
	ids  []int64

	// filter is checked under the name's lock, since an event may have changed after its ID was
	// read. Events that don't pass are left alone.
	filter func(r row) bool
}

// batchAction changes a batch of events in one transaction, and returns how many it changed.
type batchAction func(ctx context.Context, batch eventSet) (int64, error)

// applyToSelection runs the action on all the events that an operator has selected. It returns how
// many were changed, even if it fails partway.
func (t *Table) applyToSelection(ctx context.Context, s parked.Selection, action batchAction) (int64, error) {
	if err := t.requireTables(ctx); err != nil {
		return 0, err
	}

	sets, err := t.resolveSelection(ctx, s)
	if err != nil {
		return 0, err
	}
	return applyInBatches(ctx, action, sets...)
}

// resolveSelection returns the selected events, as one set per name.
func (t *Table) resolveSelection(ctx context.Context, s parked.Selection) ([]eventSet, error) {
	switch {
	case s.Token != "":
		token, err := parseGroupToken(s.Token)
		if err != nil {
			return nil, err
		}
		return t.resolveHeads(ctx, token.name, token.revision, "error_group = ?", token.group)

	case s.Name != "":
		// Leave out events whose handler committed part of its work, since their writes need
		// repairing first.
		const isNotHalfDone = "not (" + isHalfDone + ")"
		const anyRevision = math.MaxInt64
		return t.resolveHeads(ctx, s.Name, anyRevision, isNotHalfDone, []byte(fault.HalfDoneText))

	default:
		return t.resolveIDs(ctx, s.IDs)
	}
}

// resolveHeads selects a name's events that aren't behind another, meet the SQL condition, and
// joined their error group no later than maxRevision.
func (t *Table) resolveHeads(
	ctx context.Context, name string, maxRevision int64, condition string, conditionArg any,
) ([]eventSet, error) {
	query := t.expand("select id " + fromHeads + " and " + condition + " {noLimit}")
	ids, err := queryPool(ctx, t, tables.ScanValue[int64], query, name, conditionArg)
	if err != nil {
		return nil, err
	}
	slices.Sort(ids)

	filter := func(r row) bool { return r.joinedRevision <= maxRevision }
	return []eventSet{{name: name, ids: ids, filter: filter}}, nil
}

// resolveIDs groups the events with the given IDs by name.
func (t *Table) resolveIDs(ctx context.Context, ids []int64) ([]eventSet, error) {
	scan := func(rows *sql.Rows, r *row) error {
		return rows.Scan(&r.id, &r.name, &r.position)
	}

	var found []row
	distinct := slices.Compact(slices.Sorted(slices.Values(ids)))
	for batch := range slices.Chunk(distinct, maxActionBatch) {
		list, args := inList(batch)
		query := t.expand("select id, name, place from {schema}idempotency_parked {usePrimaryKey} where id in " + list +
			" {noLimit}")
		rows, err := queryPool(ctx, t, scan, query, args...)
		if err != nil {
			return nil, err
		}
		found = append(found, rows...)
	}

	// Start at the back of each queue. Otherwise, discarding one batch would unblock events that the
	// next batch is about to discard.
	slices.SortFunc(found, func(a, b row) int { return cmp.Compare(b.position, a.position) })

	idsByName := make(map[string][]int64)
	for _, r := range found {
		idsByName[r.name] = append(idsByName[r.name], r.id)
	}

	var sets []eventSet
	for name, idsOfName := range idsByName {
		sets = append(sets, eventSet{name: name, ids: idsOfName, filter: func(row) bool { return true }})
	}
	return sets, nil
}

// applyInBatches runs the action on the sets one batch at a time, until a batch fails. It returns
// how many events were changed.
func applyInBatches(ctx context.Context, action batchAction, sets ...eventSet) (int64, error) {
	var total int64
	for _, set := range sets {
		for ids := range slices.Chunk(set.ids, maxActionBatch) {
			changed, err := action(ctx, eventSet{name: set.name, ids: ids, filter: set.filter})
			if err != nil {
				return total, err
			}
			total += changed
		}
	}
	return total, nil
}

// groupToken identifies an error group as an operator saw it, so that acting on the group doesn't
// affect events that joined it afterwards. Transactions commit in revision order, so those events
// have a higher revision than the token.
type groupToken struct {
	name     string
	revision int64
	group    string
}

const groupTokenFormat = "%x.%d.%s" //nolint:gosec // This is a format, not a credential.

func parseGroupToken(text string) (groupToken, error) {
	groupIDLength := len(parked.GroupOf(""))

	var token groupToken
	_, err := fmt.Sscanf(text, groupTokenFormat, &token.name, &token.revision, &token.group)
	if err != nil || len(token.group) != groupIDLength {
		return groupToken{}, errors.New("invalid group token; list the groups again to get a valid token")
	}
	return token, nil
}

func (g groupToken) String() string {
	return fmt.Sprintf(groupTokenFormat, g.name, g.revision, g.group)
}
