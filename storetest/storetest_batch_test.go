package storetest_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermill-idempotency/idempotency"
)

// brokenBatches is a store with a bug in ClaimBatch.
type brokenBatches struct {
	idempotency.Store
	sound idempotency.BatchStore
	bug   string
}

func (s brokenBatches) ClaimBatch(ctx context.Context, batch []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	switch s.bug {
	case "is unsupported":
		return nil, nil, errors.ErrUnsupported
	case "claims only the first":
		batch = batch[:1]
	case "ends at 999":
		batch = batch[:min(999, len(batch))]
	case "shares a fingerprint":
		for i := range batch {
			batch[i].Fingerprint = batch[0].Fingerprint
		}
	case "trims IDs":
		for i := range batch {
			batch[i].EventID = strings.TrimSpace(batch[i].EventID)
		}
	case "commits the others":
		s.commit(ctx, batch[1:])
		batch = batch[:1]
	case "has several times":
		return s.claimApart(ctx, batch)
	case "does not wait":
		soon, cancel := context.WithTimeout(ctx, time.Millisecond)
		defer cancel()
		ctx = soon
	}

	tx, records, err := s.sound.ClaimBatch(ctx, batch)
	if err != nil && s.bug == "does not wait" {
		return nil, []*idempotency.Record{{Claim: batch[1%len(batch)]}}, nil
	}
	if len(records) == 0 {
		return tx, nil, err
	}
	rest := slices.DeleteFunc(slices.Clone(batch), func(c idempotency.Claim) bool {
		return slices.ContainsFunc(records, func(r *idempotency.Record) bool { return r.Key == c.Key })
	})
	switch s.bug {
	case "skips duplicates":
		return s.sound.ClaimBatch(ctx, rest)
	case "returns one duplicate":
		records = records[:1]
	case "keeps the new claims":
		s.commit(ctx, rest)
	case "returns the new fingerprint":
		records[0].Fingerprint = batch[0].Fingerprint
	case "loses produced":
		records[0].Produced = nil
	}
	return nil, records, nil
}

func (s brokenBatches) commit(ctx context.Context, batch []idempotency.Claim) {
	if tx, _, _ := s.sound.ClaimBatch(ctx, batch); tx != nil {
		_ = tx.Commit(ctx, nil)
	}
}

// claimApart claims the others only at the commit, and so with a later time than the first.
func (s brokenBatches) claimApart(ctx context.Context, batch []idempotency.Claim) (idempotency.Tx, []*idempotency.Record, error) {
	tx, records, err := s.sound.ClaimBatch(ctx, batch[:1])
	if tx == nil {
		return nil, records, err
	}
	return lateTx{tx, func(ctx context.Context) { s.commit(ctx, batch[1:]) }}, nil, nil
}

type lateTx struct {
	idempotency.Tx
	commitOthers func(ctx context.Context)
}

func (tx lateTx) Commit(ctx context.Context, produced []*message.Message) error {
	tx.commitOthers(ctx)
	return tx.Tx.Commit(ctx, produced)
}
