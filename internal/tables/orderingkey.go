package tables

import (
	"crypto/sha256"
	"encoding/hex"
)

// maxOrderingKeyBytes is the size of the ordering_key columns on MySQL. It also keeps an index entry
// far below PostgreSQL's limit.
const maxOrderingKeyBytes = 255

// StoredKey returns the form in which the tables have an ordering key. A key that's too long keeps
// its start, and gets a hash of the whole in place of the rest. The result is its own stored form, so
// a key that's read back can be searched for. This is a storage format.
func StoredKey(orderingKey string) string {
	if len(orderingKey) <= maxOrderingKeyBytes {
		return orderingKey
	}

	hash := sha256.Sum256([]byte(orderingKey))
	suffix := "..." + hex.EncodeToString(hash[:16])
	return orderingKey[:maxOrderingKeyBytes-len(suffix)] + suffix
}

// KeyArg returns the argument for an ordering_key column, which is NULL if there's no key.
func KeyArg(orderingKey string) any {
	if orderingKey == "" {
		return nil
	}
	return []byte(StoredKey(orderingKey))
}
