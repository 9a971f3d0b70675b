package parking

import "sync"

// registry is a map of reference-counted values. It lets independent subscriptions share a value
// for as long as any of them is running. The zero value is ready to use.
type registry[K comparable, V any] struct {
	// mu guards both maps.
	mu     sync.Mutex
	values map[K]V
	refs   map[K]int
}

// join returns the value for key, calling create if nobody is using one yet. The caller must call
// leave exactly once. Its result reports whether that call dropped the last reference.
func (r *registry[K, V]) join(key K, create func() V) (value V, leave func() (wasLast bool)) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.values == nil {
		r.values = make(map[K]V)
		r.refs = make(map[K]int)
	}

	r.refs[key]++
	if r.refs[key] == 1 {
		r.values[key] = create()
	}

	leave = func() bool {
		return r.dropReference(key)
	}
	return r.values[key], leave
}

func (r *registry[K, V]) dropReference(key K) (wasLast bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.refs[key]--
	if r.refs[key] > 0 {
		return false
	}

	delete(r.values, key)
	delete(r.refs, key)
	return true
}
