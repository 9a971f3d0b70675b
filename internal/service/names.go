package service

import (
	"slices"
	"sync"
	"sync/atomic"
)

// HasEmptyPrefix reports whether only the service's handlers can tell it from another service.
func (s *Service) HasEmptyPrefix() bool {
	return slices.Contains(s.Names, "")
}

// Handlers returns the subscriber IDs of the routers that have started so far, if the service has
// an empty prefix.
func (s *Service) Handlers() []string {
	s.mu.Lock()
	defer s.mu.Unlock()

	return slices.Clone(s.handlers)
}

func (s *Service) addHandlers(subscriberIDs []string) {
	if !s.HasEmptyPrefix() {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	s.handlers = slices.Compact(slices.Sorted(slices.Values(slices.Concat(s.handlers, subscriberIDs))))
}

// created has the names of this process's middlewares. It's the last resort of an outbox that's
// started without a router or without Install, which nothing else connects to its middleware.
var created struct {
	// mu serializes the changes to names.
	mu    sync.Mutex
	names atomic.Pointer[[]string]
}

// NoteCreated records the names of a new middleware.
func NoteCreated(names []string) {
	created.mu.Lock()
	defer created.mu.Unlock()

	var all []string
	if known := created.names.Load(); known != nil {
		all = *known
	}
	for _, name := range names {
		if !slices.Contains(all, name) {
			grown := append(all, name) //nolint:gocritic // Readers keep their shorter slice.
			created.names.Store(&grown)
			all = grown
		}
	}
}

// Created returns the names of this process's middlewares, oldest first, or nil if it has none. The
// pointer changes whenever the names do. The caller must not change them.
func Created() *[]string {
	return created.names.Load()
}
