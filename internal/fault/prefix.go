package fault

import (
	"fmt"
	"regexp"
	"strings"
)

// Prefix begins the library's errors and log lines.
const Prefix = "idempotency: "

// errorPrefixes matches [Prefix] only where an error can begin, because a host, a file or a
// database may have the library's name too.
var errorPrefixes = regexp.MustCompile(`(^|[:;] |\n)(?:` + Prefix + `)+`)

// WithoutPrefix removes [Prefix] from the text of err and of the errors that it wraps, for use in a
// line that already has it. It returns err itself if there's nothing to remove.
func WithoutPrefix(err error) error {
	if err == nil {
		return nil
	}

	// Unlike err.Error, package fmt copes with a nil pointer that was returned as an error.
	text := fmt.Sprint(err)
	trimmed := TrimPrefixes(text)
	if trimmed == text {
		return err
	}
	return WithText(err, trimmed)
}

// TrimPrefixes is [WithoutPrefix] for an error's text.
func TrimPrefixes(text string) string {
	if !strings.Contains(text, Prefix) {
		return text
	}
	return errorPrefixes.ReplaceAllString(text, "$1")
}
