package search

import (
	"cmp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Result is the answer to a search.
type Result[T Match] struct {
	// Found begins with the IDs that have the text as a whole word, so that O-1042 cannot hide O-104. Otherwise, newer ones come first.
	Found []T
	// HasMore says that the search saw more matches than its limit.
	HasMore bool
	// IsComplete says that the search looked at all rows.
	IsComplete bool
	// Since is the time from which an incomplete search looked at the rows of all subscribers. It is zero if that is unknown.
	Since time.Time
}

// Match is a [Claim] or a [Call].
type Match interface {
	sortKey() (id, group string, at time.Time)
}

func (c Claim) sortKey() (id, group string, at time.Time) {
	return c.EventID, c.SubscriberID, c.ClaimedAt
}

func (c Call) sortKey() (id, group string, at time.Time) { return c.Key, c.Name, c.BegunAt }

// Merge joins the results that several databases have for the same text and limit. For a database that did not answer, pass the
// zero result.
func Merge[T Match](text string, limit int, results ...Result[T]) Result[T] {
	all, isSinceKnown := Result[T]{IsComplete: true}, true
	for _, r := range results {
		for _, match := range r.Found {
			all.add(text, limit, match)
		}
		all.HasMore = all.HasMore || r.HasMore
		all.IsComplete = all.IsComplete && r.IsComplete
		isSinceKnown = isSinceKnown && (r.IsComplete || !r.Since.IsZero())
		if r.Since.After(all.Since) {
			all.Since = r.Since
		}
	}
	if !isSinceKnown {
		all.Since = time.Time{}
	}
	return all
}

// add keeps only the best matches, because a short text can have millions.
func (r *Result[T]) add(text string, limit int, match T) {
	place, _ := slices.BinarySearchFunc(r.Found, match, func(a, b T) int {
		idA, groupA, atA := a.sortKey()
		idB, groupB, atB := b.sortKey()
		return cmp.Or(rank(idA, text)-rank(idB, text), atB.Compare(atA), strings.Compare(idA, idB), strings.Compare(groupA, groupB))
	})
	r.Found = slices.Insert(r.Found, place, match)
	if len(r.Found) > limit {
		r.Found, r.HasMore = r.Found[:len(r.Found)-1], true
	}
}

// rank is 0 if the text begins and ends at a word boundary somewhere in the ID, and otherwise 1.
func rank(id, text string) int {
	for at := 0; at < len(id); at++ {
		skipped := strings.Index(id[at:], text)
		if skipped < 0 {
			break
		}
		at += skipped
		if isBoundary(id, at) && isBoundary(id, at+len(text)) {
			return 0
		}
	}
	return 1
}

// isBoundary reports whether no word spans the position. An underscore ends a word, because IDs use it as a separator.
func isBoundary(id string, at int) bool {
	before, _ := utf8.DecodeLastRuneInString(id[:at])
	after, _ := utf8.DecodeRuneInString(id[at:])
	return !isInWord(before) || !isInWord(after)
}

func isInWord(r rune) bool { return unicode.IsLetter(r) || unicode.IsDigit(r) }
