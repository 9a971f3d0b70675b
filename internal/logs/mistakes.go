package logs

import (
	"slices"
	"sync"
)

// mistakes records the wiring mistakes that have been logged. It's global because stores and
// outboxes detect some mistakes before any middleware exists.
var mistakes struct {
	// mu guards labels, which is sorted and has no duplicates.
	mu     sync.Mutex
	labels []string
}

// RecordMistake records a wiring mistake, and returns line unchanged for the caller to log. Include
// the label in the line, because users search the log for it.
//
// A recorded mistake keeps an alert firing until the process exits, so don't use RecordMistake for
// temporary problems or for anything that's common in correct programs.
func RecordMistake(label Label, line string) string {
	mistakes.mu.Lock()
	defer mistakes.mu.Unlock()

	if i, isKnown := slices.BinarySearch(mistakes.labels, string(label)); !isKnown {
		mistakes.labels = slices.Insert(mistakes.labels, i, string(label))
	}
	return line
}

// RecordSubscriberMistake implements contract.MistakeFunc, which the broker modules use to report
// mistakes.
func RecordSubscriberMistake(label string) {
	RecordMistake(Label(label), "")
}

// Mistakes returns the labels that [RecordMistake] has recorded, in sorted order.
func Mistakes() []string {
	mistakes.mu.Lock()
	defer mistakes.mu.Unlock()

	return slices.Clone(mistakes.labels)
}
