package parked

import (
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"strings"
)

// groupIDBytes is how many bytes of a hash make up a group's ID.
const groupIDBytes = 8

// variablePart matches the parts of an error text that vary between errors of the same kind.
// The lengths 22 and 26 are those of a short UUID and a ULID.
var variablePart = regexp.MustCompile(
	`[\w.+-]+@[\w.-]+` + // email addresses
		`|[\w-]*\d[\wµ-]*(?:[.:]\d[\wµ-]*)*` + // words that contain a digit
		`|\b(?:[a-f]{6,}|[A-Za-z]{22}|[A-Z]{26})\b`, // long IDs that happen to contain no digit
)

// GroupOf returns the ID of the group that an error belongs to. Errors that differ only in IDs and
// numbers share a group.
func GroupOf(errorText string) string {
	return shortHash(variablePart.ReplaceAllString(firstLine(errorText), "0"))
}

// GroupOfService returns the ID of the group for all errors that name the same unavailable service.
func GroupOfService(name string) string {
	// GroupOf never hashes a line break, so the prefix keeps the two kinds of group apart.
	return shortHash("\n" + name)
}

func shortHash(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:groupIDBytes])
}

// firstLine drops the stack trace that may follow an error message.
func firstLine(errorText string) string {
	line, _, _ := strings.Cut(strings.TrimSpace(errorText), "\n")
	return line
}
