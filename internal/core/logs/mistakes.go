package logs

import (
	"slices"
	"strings"
	"sync"
)

// mistakes belongs to the process, because stores and outboxes find some before any middleware exists.
var mistakes struct {
	sync.Mutex
	problems []string
}

// Mistake notes that a log line reports a mistake in the wiring, and returns the line unchanged. The part before the first semicolon
// becomes the label of a metric, so it must have only a few values.
//
// An alert then fires until the process ends. So do not use Mistake for trouble that passes, or for a line that is usual in correct programs.
func Mistake(line string) string {
	problem, _, _ := strings.Cut(strings.TrimPrefix(line, "idempotency: "), ";")
	mistakes.Lock()
	defer mistakes.Unlock()
	if i, isKnown := slices.BinarySearch(mistakes.problems, problem); !isKnown {
		mistakes.problems = slices.Insert(mistakes.problems, i, problem)
	}
	return line
}

// Mistakes returns the sorted problems that [Mistake] has noted.
func Mistakes() []string {
	mistakes.Lock()
	defer mistakes.Unlock()
	return slices.Clone(mistakes.problems)
}
