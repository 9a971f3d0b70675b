package parked

import (
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"strings"
)

// variable matches the parts that vary in errors of one kind: mail addresses, words with a digit, and long IDs that have none by chance.
var variable = regexp.MustCompile(`[\w.+-]+@[\w.-]+|[\w-]*\d[\wµ-]*(?:[.:]\d[\wµ-]*)*|\b(?:[a-f]{6,}|[A-Za-z]{22}|[A-Z]{26})\b`)

// GroupOf returns the same ID for errors that differ only in IDs and numbers.
func GroupOf(errorText string) string {
	return shortHash(variable.ReplaceAllString(firstLine(errorText), "0"))
}

// GroupOfService returns the ID that all errors of a named service share. The line break keeps it apart from those of [GroupOf].
func GroupOfService(name string) string { return shortHash("\n" + name) }

func shortHash(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:8])
}

// firstLine leaves out the stack that may follow an error.
func firstLine(errorText string) string {
	line, _, _ := strings.Cut(strings.TrimSpace(errorText), "\n")
	return line
}
