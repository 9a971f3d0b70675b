package shards

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/watermill-idempotency/idempotency"
)

// Shard is the store of one database, from package postgres or sqlstore.
type Shard interface {
	idempotency.Store
	idempotency.Operator
	idempotency.CallLedger
	idempotency.FailureLog
}

// Store is an [idempotency.Store] that consists of several. It is safe for concurrent use.
type Store struct {
	shards map[string]Shard
	// names is sorted, so that all instances agree on the identity and on the first shard.
	names  []string
	nameOf func(id string) string
}

var _ Shard = (*Store)(nil)

// New returns a store that consists of the shards, which have names. shard returns the name for an event ID and for the key of an
// [idempotency.Call]. It must always return the same: an event that moves to another shard counts as new.
//
// If the name is unknown, the middleware holds the message and logs the name. Lookups find nothing.
func New(shards map[string]Shard, shard func(id string) string) (*Store, error) {
	var errs []error
	if len(shards) == 0 {
		errs = append(errs, errors.New("no shards; add one for each database"))
	}
	if shard == nil {
		errs = append(errs, errors.New("the function is nil"))
	}
	s := &Store{shards: maps.Clone(shards), names: slices.Sorted(maps.Keys(shards)), nameOf: shard}
	for _, name := range s.names {
		if s.shards[name] == nil {
			errs = append(errs, fmt.Errorf("shard %q is nil", name))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("shards: New: %w", err)
	}
	return s, nil
}

// of returns the shard of an event ID or a call's key.
func (s *Store) of(id string) (Shard, error) {
	name := s.nameOf(id)
	if shard, ok := s.shards[name]; ok {
		return shard, nil
	}
	return nil, fmt.Errorf("%w: %q belongs to shard %q, which does not exist; add it to New", idempotency.ErrSetup, id, name)
}

// Identity implements [idempotency.Store].
func (s *Store) Identity() string {
	identities := make([]string, len(s.names))
	for i, name := range s.names {
		identities[i] = s.shards[name].Identity()
	}
	return strings.Join(identities, "\n")
}

// Claim implements [idempotency.Store].
func (s *Store) Claim(ctx context.Context, c idempotency.Claim) (idempotency.Tx, *idempotency.Record, error) {
	shard, err := s.of(c.EventID)
	if err != nil {
		return nil, nil, err
	}
	return shard.Claim(ctx, c)
}

// DeleteProduced implements [idempotency.Store]. If a shard is down, it deletes the messages in the others.
func (s *Store) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	byShard := make(map[string][]idempotency.Key)
	var errs []error
	for _, key := range keys {
		name := s.nameOf(key.EventID)
		byShard[name] = append(byShard[name], key)
	}
	for _, keys := range byShard {
		shard, err := s.of(keys[0].EventID)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		errs = append(errs, shard.DeleteProduced(ctx, keys))
	}
	return errors.Join(errs...)
}

// gather asks all shards. If some are down, it returns the answers of the others with the error.
func gather[T any](s *Store, ask func(shard Shard) ([]T, error)) (all []T, err error) {
	for _, name := range s.names {
		some, askErr := ask(s.shards[name])
		if askErr != nil {
			err = errors.Join(err, fmt.Errorf("shard %q: %w", name, askErr))
		}
		all = append(all, some...)
	}
	return all, err
}

// oldest sorts the answers of all shards by time, and returns at most limit of them.
func oldest[T any](all []T, at func(T) time.Time, limit int) []T {
	slices.SortStableFunc(all, func(a, b T) int { return at(a).Compare(at(b)) })
	return all[:min(limit, len(all))]
}
