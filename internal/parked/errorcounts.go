package parked

import (
	"cmp"
	"maps"
	"slices"
)

// Errors lists the distinct error texts within a [Group].
type Errors struct {
	// Commonest is sorted by number of events, highest first.
	Commonest []ErrorCount

	// More is the number of error texts that didn't fit in Commonest.
	More int64

	// MoreEvents is the number of events that have one of the omitted texts.
	MoreEvents int64
}

// ErrorCount is the number of events that failed with one error text.
type ErrorCount struct {
	Error  string
	Events int64
}

// ListErrors returns up to limit of a group's most common errors. counts maps each error text to
// its number of events.
func ListErrors(counts map[string]int64, limit int) Errors {
	if len(counts) > limit {
		counts = maskIDs(counts, limit)
	}

	texts := slices.SortedFunc(maps.Keys(counts), func(a, b string) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b))
	})

	var list Errors
	for i, text := range texts {
		if i < limit {
			list.Commonest = append(list.Commonest, ErrorCount{Error: text, Events: counts[text]})
		} else {
			list.More++
			list.MoreEvents += counts[text]
		}
	}
	return list
}

// maskIDs merges error texts that differ only in IDs, so that a rare cause isn't lost among
// thousands of texts that each occur once.
//
// A variable part counts as an ID if it takes more than limit distinct values, as an order number
// does. A part with few values, such as a status code, stays visible.
func maskIDs(counts map[string]int64, limit int) map[string]int64 {
	values := distinctValues(counts)

	merged := make(map[string]int64)
	for text, events := range counts {
		position := 0
		masked := variablePart.ReplaceAllStringFunc(firstLine(text), func(value string) string {
			isID := len(values[position]) > limit
			position++

			if isID {
				return "…"
			}
			return value
		})
		merged[masked] += events
	}
	return merged
}

// distinctValues returns one set per position: the values that the texts have as their first
// variable part, then as their second, and so on.
func distinctValues(counts map[string]int64) []map[string]bool {
	var values []map[string]bool
	for text := range counts {
		for position, value := range variablePart.FindAllString(firstLine(text), -1) {
			if position == len(values) {
				values = append(values, make(map[string]bool))
			}
			values[position][value] = true
		}
	}
	return values
}
