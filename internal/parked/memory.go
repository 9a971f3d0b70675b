package parked

// MemoryStore lets package parking recognize idempotencytest.MemStore without importing it, which
// would link package testing into users' services.
//
// Nothing is parked on such a store. The method is unexported so that a real database's store can't
// implement it by accident and turn parking off.
type MemoryStore interface {
	isInMemory()
}

// InMemory makes the struct that embeds it a [MemoryStore].
type InMemory struct{}

func (InMemory) isInMemory() {}
