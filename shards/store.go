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

// Shard is the store of one database, from package postgres or sqlstore.
type Shard interface {
	idempotency.Store
	idempotency.Operator
	idempotency.CallLedger
	idempotency.FailureLog
}

// Store is an [idempotency.Store] that consists of several. It is safe for concurrent use.
//
// You never call Claim, Identity, BeginCall, EndCall or SaveFailure, because the middleware does.
type Store struct {
	members map[string]*member
	// names is sorted, so that all instances agree on the identity and on the first shard.
	names  []string
	nameOf func(id string) string
}

var _ Shard = (*Store)(nil)

// New returns a store that consists of the given shards, by their names.
//
// The function shard returns the name of the shard for an event ID, and for the operation key of an [idempotency.Call]. Its result for
// an ID must never change, because an event that moves to another shard counts as new. So do not choose shards by a hash.
//
// If shard returns an unknown name, the middleware holds the message and logs the name. Lookups of such an ID find nothing.
func New(shards map[string]Shard, shard func(id string) string) (*Store, error) {
	s, err := newStore(slices.Collect(maps.Keys(shards)), nil, shard)
	for _, name := range s.names {
		store := shards[name]
		if store == nil {
			err = errors.Join(err, fmt.Errorf("shard %q is nil", name))
		}
		s.members[name].shard.Store(&store)
	}
	if err != nil {
		return nil, fmt.Errorf("shards: New: %w", err)
	}
	return s, nil
}

// NewLazy is like [New], but opens each shard at its first use. So a service starts while a database is down.
//
// The store calls open for a name until it succeeds, one call at a time, with a context that ends after 30 seconds at most. Within
// a process, stores with the same names count as the same databases, so their handlers need different subscriber IDs.
func NewLazy(names []string, open func(ctx context.Context, name string) (Shard, error), shard func(id string) string) (*Store, error) {
	s, err := newStore(names, open, shard)
	if open == nil {
		err = errors.Join(err, errors.New("open is nil"))
	}
	if err != nil {
		return nil, fmt.Errorf("shards: NewLazy: %w", err)
	}
	return s, nil
}

func newStore(names []string, open func(context.Context, string) (Shard, error), nameOf func(string) string) (_ *Store, err error) {
	if len(names) == 0 {
		err = errors.New("no shards; add one for each database")
	}
	if nameOf == nil {
		err = errors.Join(err, errors.New("the function is nil"))
	}
	members := make(map[string]*member)
	for _, name := range names {
		members[name] = &member{name: name, open: open, opening: make(chan struct{}, 1)}
	}
	return &Store{members: members, names: slices.Sorted(maps.Keys(members)), nameOf: nameOf}, err
}

// Shard returns the shard of that name, and opens it if necessary. In a handler, the shard of the event is always open.
func (s *Store) Shard(ctx context.Context, name string) (Shard, error) {
	m, err := s.member(name)
	if err != nil {
		return nil, err
	}
	shard, err := m.get(ctx)
	return shard, m.named(err)
}

// Identity implements [idempotency.Store].
func (s *Store) Identity() string {
	// The identity must not change when a shard opens, so a lazy one has only its name.
	identities := slices.Clone(s.names)
	for i, name := range s.names {
		if m := s.members[name]; m.open == nil {
			identities[i] = (*m.shard.Load()).Identity()
		}
	}
	return strings.Join(identities, "\n")
}

// DeleteProduced implements [idempotency.Store]. If a shard is down, it deletes the messages in the others.
func (s *Store) DeleteProduced(ctx context.Context, keys []idempotency.Key) error {
	keysOf := make(map[*member][]idempotency.Key)
	var unknown error
	for _, key := range keys {
		if m, err := s.member(s.nameOf(key.EventID)); err != nil {
			unknown = err
		} else {
			keysOf[m] = append(keysOf[m], key)
		}
	}
	_, err := atOnce(s, func(m *member) ([]struct{}, error) {
		if len(keysOf[m]) == 0 {
			return nil, nil
		}
		return askBriefly(ctx, m, func(ctx context.Context, shard Shard) ([]struct{}, error) {
			return nil, shard.DeleteProduced(ctx, keysOf[m])
		})
	})
	return errors.Join(unknown, err)
}

// of returns the shard of an event ID or a call's key.
func (s *Store) of(ctx context.Context, id string) (Shard, error) { return s.Shard(ctx, s.nameOf(id)) }

// ifKnown is like of, but an unknown shard is nil without an error.
func (s *Store) ifKnown(ctx context.Context, id string) (Shard, error) {
	if s.members[s.nameOf(id)] == nil {
		return nil, nil
	}
	return s.of(ctx, id)
}

func (s *Store) member(name string) (*member, error) {
	if m := s.members[name]; m != nil {
		return m, nil
	}
	return nil, fmt.Errorf("%w: shard %q does not exist; add it to the store", idempotency.ErrSetup, name)
}
