package fault

import (
	"strings"

	"github.com/watermill-idempotency/idempotency/internal/limits"
)

// Shorten limits err's message to [limits.MaxErrorText] bytes. An error that already fits isn't
// wrapped, because outer middleware may compare it with ==.
func Shorten(err error) error {
	text := err.Error()
	if len(text) <= limits.MaxErrorText {
		return err
	}

	// The end of the message describes the innermost cause.
	const gap = " ... (see the log for the full error) ... "
	const tailLength = limits.MaxErrorText / 4
	const headLength = limits.MaxErrorText - tailLength - len(gap)

	return WithText(err, CutMiddle(text, headLength, gap, tailLength))
}

// StorableText shortens err's message and replaces the characters that databases reject.
func StorableText(err error) string {
	text := strings.ToValidUTF8(Shorten(err).Error(), "?")
	return strings.ReplaceAll(text, "\x00", "?")
}

// WithText returns an error that wraps err, but has text as its message.
func WithText(err error, text string) error {
	return shortError{text: text, cause: err}
}

// CutMiddle replaces all but the start and the end of text with gap, unless there's nothing between
// them. The lengths are in bytes.
func CutMiddle(text string, headLength int, gap string, tailLength int) string {
	if len(text) <= headLength+tailLength {
		return text
	}

	head := text[:headLength]
	tail := text[len(text)-tailLength:]

	// Either cut may have split a multibyte character.
	return strings.ToValidUTF8(head+gap+tail, "")
}

// shortError leaves out part of an error's message.
type shortError struct {
	text  string
	cause error
}

// Error returns the shortened message.
func (e shortError) Error() string {
	return e.text
}

// Unwrap returns the original error.
func (e shortError) Unwrap() error {
	return e.cause
}
