package parked

import (
	"cmp"
	"maps"
	"slices"
)

// Errors are the different errors of a group.
type Errors struct {
	// Commonest begins with the error that most events have.
	Commonest []ErrorCount
	// More counts the errors that are left out, and MoreEvents their events.
	More, MoreEvents int64
}

// ErrorCount says how many events have an error.
type ErrorCount struct {
	Error  string
	Events int64
}

// ListErrors returns up to limit errors of a group. counts has the number of events with each text.
func ListErrors(counts map[string]int64, limit int) (e Errors) {
	if len(counts) > limit {
		counts = withoutIDs(counts, limit)
	}
	texts := slices.SortedFunc(maps.Keys(counts), func(a, b string) int { return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b)) })
	for i, text := range texts {
		if i < limit {
			e.Commonest = append(e.Commonest, ErrorCount{text, counts[text]})
		} else {
			e.More, e.MoreEvents = e.More+1, e.MoreEvents+counts[text]
		}
	}
	return e
}

// withoutIDs hides each variable part of the errors that has more than limit values, such as the number of an order. A part with few
// values stays, such as a status code. Otherwise a rare cause would be lost among thousands of texts that each occur once.
func withoutIDs(counts map[string]int64, limit int) map[string]int64 {
	var values []map[string]bool
	for text := range counts {
		for i, value := range variable.FindAllString(firstLine(text), -1) {
			if i == len(values) {
				values = append(values, make(map[string]bool))
			}
			values[i][value] = true
		}
	}
	merged := make(map[string]int64)
	for text, n := range counts {
		i := -1
		merged[variable.ReplaceAllStringFunc(firstLine(text), func(value string) string {
			if i++; len(values[i]) > limit {
				return "…"
			}
			return value
		})] += n
	}
	return merged
}
