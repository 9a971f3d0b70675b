package search

import (
	"slices"
	"time"
)

// Result holds the matches that a search found, and says how far the search got.
type Result[T Match] struct {
	// Found holds the best matches. IDs that contain the text as a whole word come first, so that
	// O-1042 can't crowd out O-104. Apart from that, newer matches come first.
	Found []T

	// HasMore is true if the search saw more matches than its limit.
	HasMore bool

	// IsComplete is true if the search examined every row.
	IsComplete bool

	// Since is how far back an incomplete search got: it examined every subscriber's rows from this
	// time on. It's zero if the search is complete or that time is unknown.
	Since time.Time
}

// Merge combines the results of searching several databases with the same text and limit. Pass a
// zero Result for each database that didn't respond.
func Merge[T Match](text string, limit int, results ...Result[T]) Result[T] {
	merged := Result[T]{IsComplete: true}
	for _, result := range results {
		for _, match := range result.Found {
			merged.add(text, limit, match)
		}
		merged.HasMore = merged.HasMore || result.HasMore
		merged.IsComplete = merged.IsComplete && result.IsComplete
	}

	merged.Since = commonSince(results)
	return merged
}

// add inserts a match in order. It keeps only the best ones, because a short text can match
// millions of rows.
func (r *Result[T]) add(text string, limit int, match T) {
	i, _ := slices.BinarySearchFunc(r.Found, match, func(a, b T) int {
		return compareMatches(a.sortKey(), b.sortKey(), text)
	})

	// An event can have many audit records, of which only the newest is kept.
	key := match.sortKey()
	isSameEvent := func(other T) bool { return other.sortKey().id == key.id && other.sortKey().group == key.group }
	if i < limit {
		if slices.ContainsFunc(r.Found[:i], isSameEvent) {
			return
		}
		r.Found = slices.DeleteFunc(r.Found, isSameEvent)
	}
	r.Found = slices.Insert(r.Found, i, match)

	if len(r.Found) > limit {
		r.Found = r.Found[:len(r.Found)-1]
		r.HasMore = true
	}
}

// commonSince returns how far back all the searches got, or the zero time if that's unknown for any
// of them.
func commonSince[T Match](results []Result[T]) time.Time {
	var since time.Time
	for _, result := range results {
		if !result.IsComplete && result.Since.IsZero() {
			return time.Time{}
		}
		if result.Since.After(since) {
			since = result.Since
		}
	}
	return since
}
