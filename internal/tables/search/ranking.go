package search

import (
	"cmp"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Matches with a lower rank are listed first.
const (
	rankWholeWord = iota
	rankSubstring
)

// Match is a [Claim], a [Call] or a [Change].
type Match interface {
	sortKey() sortKey
}

// sortKey holds the fields that determine where a match goes in [Result.Found].
type sortKey struct {
	id    string
	group string
	time  time.Time
}

func (c Claim) sortKey() sortKey {
	return sortKey{id: c.EventID, group: c.SubscriberID, time: c.ClaimedAt}
}

func (c Call) sortKey() sortKey {
	return sortKey{id: c.Key, group: c.Name, time: c.BegunAt}
}

func (c Change) sortKey() sortKey {
	return sortKey{id: c.EventID, group: c.SubscriberID, time: c.ChangedAt}
}

// compareMatches orders the matches for text by rank, and then from newest to oldest. The ID and
// the group break ties.
func compareMatches(a, b sortKey, text string) int {
	return cmp.Or(
		cmp.Compare(rank(a.id, text), rank(b.id, text)),
		b.time.Compare(a.time),
		strings.Compare(a.id, b.id),
		strings.Compare(a.group, b.group),
	)
}

// rank returns rankWholeWord if any occurrence of text in id starts and ends at a word boundary.
func rank(id, text string) int {
	for from := 0; from < len(id); {
		offset := strings.Index(id[from:], text)
		if offset < 0 {
			break
		}

		start := from + offset
		if isWordBoundary(id, start) && isWordBoundary(id, start+len(text)) {
			return rankWholeWord
		}
		from = start + 1
	}
	return rankSubstring
}

// isWordBoundary reports whether id can be split at a byte offset without cutting a word in two.
func isWordBoundary(id string, offset int) bool {
	before, _ := utf8.DecodeLastRuneInString(id[:offset])
	after, _ := utf8.DecodeRuneInString(id[offset:])
	return !isWordRune(before) || !isWordRune(after)
}

// isWordRune reports whether r can be part of a word. An underscore can't, because IDs use it as a
// separator.
func isWordRune(r rune) bool {
	return unicode.IsLetter(r) || unicode.IsDigit(r)
}
