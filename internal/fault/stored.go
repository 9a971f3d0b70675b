package fault

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

// The error messages in this file are a storage format. Only an error's message is stored with a
// parked or failed event, so the library has to recognize these errors by their text. If you reword
// one, keep recognizing the old wording too.

// HalfDoneText is the part of [ErrHalfDone] that [IsHalfDone] and SQL queries search for.
const HalfDoneText = "the handler committed part of its work"

// ErrHalfDone means that a handler failed after it had committed its claim. A retry would skip the
// event as a duplicate.
var ErrHalfDone = Refusal(HalfDoneText + " and then failed; repair its writes before a replay")

// IsHalfDone reports whether a stored error is [ErrHalfDone].
func IsHalfDone(text string) bool {
	return strings.Contains(text, HalfDoneText)
}

// ErrConflict is exported and documented by the root package.
var ErrConflict = errors.New("event ID reused with different content")

// IsConflict reports whether a stored error is [ErrConflict]. It matches only at the start of the
// text, because a conflict that a handler has wrapped belongs to a different event.
func IsConflict(text string) bool {
	return strings.HasPrefix(text, ErrConflict.Error())
}

const discardedText = "the first event with this ID was discarded"

// ErrConflictWithDiscarded is a conflict with an event that was discarded. It usually means that
// the producer has sent a corrected version under the same event ID.
var ErrConflictWithDiscarded = fmt.Errorf("%w: %s; search for the event ID in the web UI to see what to do next",
	ErrConflict, discardedText)

// IsConflictWithDiscarded reports whether a stored error is [ErrConflictWithDiscarded].
func IsConflictWithDiscarded(text string) bool {
	return IsConflict(text) && strings.Contains(text, discardedText)
}

// OtherDeadLetterText is the part of [ErrOtherDeadLetter] that [IsOtherDeadLetter] searches for.
const OtherDeadLetterText = "the message is another handler's dead letter"

// ErrOtherDeadLetter refuses a replayed dead letter whose claim may have expired. It has to fit in
// the end that [Shorten] keeps of an error with a long event ID.
var ErrOtherDeadLetter = WithText(ErrTooOld, OtherDeadLetterText+", and this handler's claim may have expired; "+
	`if this handler has processed the event, run "idempotency skip" or discard it `+
	"(see docs/guides/operate.md#dead-letters-and-retention)")

// IsOtherDeadLetter reports whether a dead letter's error is [ErrOtherDeadLetter].
func IsOtherDeadLetter(text string) bool {
	return strings.Contains(text, OtherDeadLetterText)
}

const uncertainText = "the call may have been executed"

// ErrUncertain is exported and documented by the root package.
var ErrUncertain = errors.New(uncertainText + "; look it up and settle it with AnswerCall or ForgetCall")

// IsUncertain reports whether a stored error is [ErrUncertain].
func IsUncertain(text string) bool {
	return strings.Contains(text, uncertainText)
}

// These phrases identify the ways in which a call is refused. Each needs a different repair.
const (
	OtherRequestText  = "the operation key was used before with another request"
	ErasedRequestText = "its saved request was erased"
	UnusedAnswerText  = "the handler did not ask for the answer again"
	ChangingKeyText   = "the handler asked for the same call with a new operation key each time it ran"
)

// ForOperators prepares a stored error for the web UI and the CLI by removing the advice in
// [ErrUncertain], which refers to the Go API.
func ForOperators(text string) string {
	return strings.ReplaceAll(text, ErrUncertain.Error(), uncertainText)
}

// WithCallID prefixes err with a call's ID, in the format that [ParseCallID] parses.
func WithCallID(id fmt.Stringer, err error) error {
	return fmt.Errorf("call %q: %w", id, err)
}

// callPattern matches the prefix that [WithCallID] adds, and captures the quoted "name/key".
var callPattern = regexp.MustCompile(`call ("(?:[^"\\]|\\.)*/(?:[^"\\]|\\.)*"): `)

// ParseCallID returns the call ID that [WithCallID] added to a stored error, or "" if there is
// none. The result is a best guess, since a handler's own error could contain similar text.
func ParseCallID(text string) string {
	matches := callPattern.FindAllStringSubmatch(text, -1)
	if len(matches) == 0 {
		return ""
	}

	// Any text that the handler added by wrapping the error comes first, so use the last match.
	quotedID := matches[len(matches)-1][1]

	id, err := strconv.Unquote(quotedID)
	if err != nil {
		return ""
	}
	return id
}
