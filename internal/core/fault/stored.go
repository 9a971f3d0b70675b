package fault

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

// The texts in this file are stored formats. Parked and failed events keep only the text of their error, and the library
// recognises these errors by it. If you reword one, go on recognising the old words.

// HalfDoneText is the part of [ErrHalfDone] that is recognised, here and in SQL.
const HalfDoneText = "the handler committed part of its work"

// ErrHalfDone means that a handler failed after it had committed its claim. A retry would skip the event as a duplicate.
var ErrHalfDone = Refusal(HalfDoneText + " and then failed; repair its writes before a replay")

// IsHalfDone reports whether a stored error is [ErrHalfDone].
func IsHalfDone(text string) bool { return strings.Contains(text, HalfDoneText) }

// ErrConflict is exported and documented by the root package.
var ErrConflict = errors.New("event ID reused with different content")

// IsConflict reports whether a stored error is [ErrConflict]. It is false if a handler has added its own words to the conflict of
// another event.
func IsConflict(text string) bool { return strings.HasPrefix(text, ErrConflict.Error()) }

const discardedText = "the first event with this ID was discarded"

// ErrConflictWithDiscarded mostly comes from a producer that has corrected a discarded event.
var ErrConflictWithDiscarded = fmt.Errorf("%w: %s; look it up on the operator page for the next steps", ErrConflict, discardedText)

// IsConflictWithDiscarded reports whether a stored error is [ErrConflictWithDiscarded].
func IsConflictWithDiscarded(text string) bool {
	return IsConflict(text) && strings.Contains(text, discardedText)
}

const uncertainText = "the call may have been executed"

// ErrUncertain is exported and documented by the root package.
var ErrUncertain = errors.New(uncertainText + "; look it up and settle it with AnswerCall or ForgetCall")

// IsUncertain reports whether a stored error is [ErrUncertain].
func IsUncertain(text string) bool { return strings.Contains(text, uncertainText) }

// These phrases identify the ways in which a call is refused. Each needs a different repair.
const (
	OtherRequestText  = "the operation key was used before with another request"
	ErasedRequestText = "its saved request was erased"
	UnusedAnswerText  = "the handler did not ask for the answer again"
	ChangingKeyText   = "the handler asked for the same call with a new operation key each time it ran"
)

// ForOperators removes the advice for programmers from a stored [ErrUncertain].
func ForOperators(text string) string {
	return strings.ReplaceAll(text, ErrUncertain.Error(), uncertainText)
}

// OfCall adds the ID of a call to an error.
func OfCall(id fmt.Stringer, err error) error { return fmt.Errorf("call %q: %w", id, err) }

var callPattern = regexp.MustCompile(`call ("(?:[^"\\]|\\.)*/(?:[^"\\]|\\.)*"): `)

// CallIn returns the ID that [OfCall] seems to have added to a stored error, or "". A handler's own words come first, so the last match
// counts.
func CallIn(text string) (id string) {
	for _, match := range callPattern.FindAllStringSubmatch(text, -1) {
		id, _ = strconv.Unquote(match[1])
	}
	return id
}
