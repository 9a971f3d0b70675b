package shards

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
)

// Shard is the store for a single database, usually from package postgres or sqlstore.
type Shard interface {
	idempotency.Store
	idempotency.Operator
	idempotency.CallLedger
	idempotency.FailureLog
}

// Store is an [idempotency.Store] that routes each event to one of several shards. It's safe for
// concurrent use.
//
// Claim, Identity, BeginCall, EndCall and SaveFailure are there for the middleware, so you don't
// need to call them.
type Store struct {
	members map[string]*member

	// names is sorted, so that all instances agree on the store's identity and on which shard comes
	// first.
	names []string

	// nameOf maps an event ID or an operation key to a shard's name.
	nameOf func(id string) string
}

var _ Shard = (*Store)(nil)

// New returns a store that combines the given shards, keyed by name.
//
// The shard function maps an event ID, or an [idempotency.Call] operation key, to a shard's name.
// It must always return the same name for a given ID, because a duplicate routed to another shard
// is processed again. Don't pick shards by hashing, since adding one would change the mapping.
//
// If the function returns an unknown name, the middleware logs the name and holds the message, and
// looking up that ID finds nothing.
func New(shards map[string]Shard, shard func(id string) string) (*Store, error) {
	s := newStore(slices.Collect(maps.Keys(shards)), nil, shard)

	err := s.validate()
	for _, name := range s.names {
		store := shards[name]
		if store == nil {
			err = errors.Join(err, fmt.Errorf("shard %q must not be nil", name))
		}
		s.members[name].shard.Store(&store)
	}
	if err != nil {
		return nil, fmt.Errorf("shards: New: %w", err)
	}
	return s, nil
}

// NewLazy is like [New], but opens each shard on first use, so your service can start while a
// database is down.
//
// If open fails, the store calls it again the next time that shard is needed. Calls for the same
// shard never overlap, and their context times out after at most 30 seconds.
//
// Two lazy stores with the same shard names in one process are assumed to use the same databases,
// so their handlers need different subscriber IDs.
func NewLazy(
	names []string,
	open func(ctx context.Context, name string) (Shard, error),
	shard func(id string) string,
) (*Store, error) {
	s := newStore(names, open, shard)

	err := s.validate()
	if open == nil {
		err = errors.Join(err, errors.New("the open function must not be nil"))
	}
	if err != nil {
		return nil, fmt.Errorf("shards: NewLazy: %w", err)
	}
	return s, nil
}

func newStore(names []string, open func(context.Context, string) (Shard, error), nameOf func(string) string) *Store {
	members := make(map[string]*member)
	for _, name := range names {
		members[name] = &member{name: name, open: open, openLock: make(chan struct{}, 1)}
	}
	return &Store{members: members, names: slices.Sorted(maps.Keys(members)), nameOf: nameOf}
}

// validate reports every mistake in the arguments that [New] and [NewLazy] have in common.
func (s *Store) validate() error {
	var err error
	if len(s.names) == 0 {
		err = errors.New("at least one shard is required")
	}
	if s.nameOf == nil {
		err = errors.Join(err, errors.New("the shard function must not be nil"))
	}
	return err
}

// Shard returns the named shard, opening it if necessary. Inside a handler, the current event's
// shard is always open already.
func (s *Store) Shard(ctx context.Context, name string) (Shard, error) {
	m, err := s.member(name)
	if err != nil {
		return nil, err
	}

	shard, err := m.get(ctx)
	return shard, m.wrapError(err)
}

// Identity implements [idempotency.Store].
func (s *Store) Identity() string {
	identities := make([]string, len(s.names))
	for i, name := range s.names {
		identities[i] = s.members[name].identity()
	}
	return strings.Join(identities, "\n")
}

// DeleteProduced implements [idempotency.Store]. If one shard is down, it still deletes the
// messages on the others.
func (s *Store) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	keysByShard := make(map[*member][]idempotency.Key)
	var unknownShardErr error
	for _, key := range keys {
		m, err := s.member(s.nameOf(key.EventID))
		if err != nil {
			unknownShardErr = err
			continue
		}
		keysByShard[m] = append(keysByShard[m], key)
	}

	_, err := fanOut(s, func(m *member) (noResult, error) {
		if len(keysByShard[m]) == 0 {
			return noResult{}, nil
		}
		return runWithTimeout(ctx, m, func(ctx context.Context, shard Shard) (noResult, error) {
			return noResult{}, shard.DeleteProduced(ctx, keysByShard[m])
		})
	})
	return errors.Join(unknownShardErr, err)
}

// shardFor returns the shard for an event ID or an operation key, opening it if necessary.
func (s *Store) shardFor(ctx context.Context, id string) (Shard, error) {
	return s.Shard(ctx, s.nameOf(id))
}

// hasShardFor reports whether an event ID or an operation key maps to a known shard. Lookups check
// this first, so that any other ID simply finds nothing instead of causing an error.
func (s *Store) hasShardFor(id string) bool {
	return s.members[s.nameOf(id)] != nil
}

func (s *Store) member(name string) (*member, error) {
	m := s.members[name]
	if m == nil {
		return nil, fmt.Errorf("%w: unknown shard %.255q; add it to the shards passed to shards.New or shards.NewLazy",
			idempotency.ErrSetup, name)
	}
	return m, nil
}
