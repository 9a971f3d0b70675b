package parking

import "sync"

// shared holds the values that subscriptions have in common, for as long as one of them runs. The zero value is ready.
type shared[K comparable, V any] struct {
	mu     sync.Mutex
	values map[K]V
	users  map[K]int
}

// join returns the value of a key, which it creates for the first user. leave reports whether its caller was the last one.
func (s *shared[K, V]) join(key K, create func() V) (value V, leave func() (wasLast bool)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.values == nil {
		s.values, s.users = make(map[K]V), make(map[K]int)
	}
	if s.users[key]++; s.users[key] == 1 {
		s.values[key] = create()
	}
	return s.values[key], func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.users[key]--; s.users[key] > 0 {
			return false
		}
		delete(s.values, key)
		delete(s.users, key)
		return true
	}
}
