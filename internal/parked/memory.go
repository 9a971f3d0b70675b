package parked

// MemoryStore is idempotencytest.MemStore, which package parking cannot import without linking package testing into services. Its
// method is not exported, so that no store of a real database can turn parking off by accident.
type MemoryStore interface{ isInMemory() }

// InMemory makes the struct that embeds it a [MemoryStore].
type InMemory struct{}

func (InMemory) isInMemory() {}
