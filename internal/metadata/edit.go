// Package metadata describes an operator's correction to a message's metadata.
package metadata

import (
	"maps"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Edit has the new value of each entry that changes, or nil if the entry is removed.
type Edit map[string]*string

// Apply returns the corrected metadata, and leaves old as it is.
func (e Edit) Apply(old message.Metadata) message.Metadata {
	if len(e) == 0 {
		return old
	}

	corrected := make(message.Metadata, len(old))
	maps.Copy(corrected, old)
	for name, value := range e {
		if value == nil {
			delete(corrected, name)
		} else {
			corrected[name] = *value
		}
	}
	return corrected
}
