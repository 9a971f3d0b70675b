// Package metadata describes an operator's correction to a message's metadata.
package metadata

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Edit has the new value of each entry that changes, or nil if the entry is removed.
type Edit map[string]*string

// ParseEdit returns the edit that sets each "NAME=VALUE" in set, and removes each name in remove. Its
// errors are logged, so they don't quote a value.
func ParseEdit(set, remove []string) (Edit, error) {
	edit := make(Edit)
	for _, entry := range set {
		name, value, hasName := strings.Cut(entry, "=")
		switch {
		case !hasName || name == "":
			return nil, errors.New("write the metadata to set as NAME=VALUE")
		case value == "":
			// An unset variable looks like this, and Kafka would compact all empty record keys into one.
			return nil, fmt.Errorf("the new value of the metadata %.64q is empty; enter a value, or remove the entry", name)
		case !isPlainText(name) || !isPlainText(value):
			return nil, fmt.Errorf("the metadata %.64q has a control character, invalid UTF-8, "+
				"or a space around its name or value; type it again", name)
		}
		edit[name] = &value
	}
	for _, name := range remove {
		edit[name] = nil
	}

	if len(edit) < len(set)+len(remove) {
		return nil, errors.New("a metadata entry is named twice; set or remove each entry once")
	}
	return edit, nil
}

func isPlainText(text string) bool {
	return utf8.ValidString(text) && text == strings.TrimSpace(text) && !strings.ContainsFunc(text, unicode.IsControl)
}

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
