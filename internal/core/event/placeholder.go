package event

import (
	"fmt"
	"strings"
)

// These are the lengths of an ObjectID, a ULID and a UUID without separators. Other runs of zeros
// are valid IDs, since a counter may start at 0.
const (
	objectIDDigits = 24
	ulidDigits     = 26
	uuidDigits     = 32
)

// missingValues lists how languages and encoders print a value that was never set.
var missingValues = []string{
	"", "null", "nil", "none", "nan", "undefined", "no value", "object Object", "%!s(<nil",
	"AAAAAAAAAAAAAAAAAAAAAA", "AAAAAAAAAAAAAAAAAAAAAA==", // The zero UUID in base64.
}

// HasPlaceholder reports whether a stored event ID is a placeholder, or is a CloudEvent's source
// followed by one.
func HasPlaceholder(eventID string) bool {
	return eventID != "" && (isPlaceholder(eventID) || isPlaceholder(withoutSource(eventID)))
}

// checkPlaceholder returns an error if id stands for a missing value. All of a producer's events
// would share that ID, and those with equal content would be skipped as duplicates.
func checkPlaceholder(id string) error {
	if !isPlaceholder(id) {
		return nil
	}
	return fmt.Errorf("the value %.40q looks like a placeholder for a missing ID; "+
		"if it is, have the producer give each event its own ID; if it's a real ID, such as a name, "+
		`use WithKey with a function that adds a prefix such as "id:" to this value and leaves other IDs unchanged`, id)
}

func isPlaceholder(id string) bool {
	id = strings.TrimPrefix(strings.Trim(id, " \t\r\n\"'{}()[]<>"), "urn:uuid:")

	// The separators are those of a UUID, and of its bytes when they're printed as an array.
	if strings.TrimLeft(id, "0-, ") == "" {
		zeros := strings.Count(id, "0")
		isByteArray := zeros == uuidDigits/2 && len(id) >= uuidDigits-1
		if zeros == uuidDigits || zeros == ulidDigits || zeros == objectIDDigits || isByteArray {
			return true
		}
	}

	for _, value := range missingValues {
		if len(id) == len(value) && strings.EqualFold(id, value) {
			return true
		}
	}
	return false
}
