// Package display formats values for the CLI and the web UI.
//
// Event IDs, payloads and error messages come from producers and handlers, so they may be huge or
// hostile. The functions that display them limit their length, and escape characters that are
// invisible or could control a terminal. HTML escaping is left to the templates.
package display

import (
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These limits are in bytes. They apply before escaping, which can make the text up to six times
// longer.
const (
	MaxSummary = 200
	MaxLine    = 2 << 10
	MaxPayload = 16 << 10
)

// Summary returns the escaped first line of an error message, truncated to [MaxSummary] bytes. For
// a panic, this leaves out the stack trace.
func Summary(text string) string {
	text = strings.TrimSpace(text)
	firstLine, _, _ := strings.Cut(text, "\n")

	summary := prefix(strings.TrimSuffix(firstLine, "\r"), MaxSummary)
	if summary != text {
		summary += " …"
	}
	return escape(summary)
}

// Line truncates text to [MaxLine] bytes and escapes it, including any line breaks.
func Line(text string) string {
	return escape(Truncate(text, MaxLine))
}

// Prose is [Line] for text that is read rather than pasted, such as an error. Its line breaks and
// indentation become single spaces.
func Prose(text string) string {
	isSpace := func(r rune) bool { return strings.ContainsRune(" \t\r\n", r) }
	return Line(strings.Join(strings.FieldsFunc(text, isSpace), " "))
}

// Lines truncates text to limit bytes and escapes it, but keeps line breaks and turns tabs into
// spaces.
func Lines(limit int, text string) string {
	text = Truncate(text, limit)
	text = strings.NewReplacer("\r\n", "\n", "\t", "  ").Replace(text)
	return joinEscaped(strings.Split(text, "\n"))
}

// Headers formats metadata as escaped "name: value" lines, sorted by name. It returns bytes so that
// the templates can display or hide the result like a payload.
func Headers(metadata message.Metadata) []byte {
	var entries []string
	for _, name := range slices.Sorted(maps.Keys(metadata)) {
		entries = append(entries, Line(name)+": "+headerValue(metadata[name]))
	}
	return []byte(strings.Join(entries, "\n"))
}

// headerValue indents the further lines of a value such as a stack trace, so that they can't pass for
// other entries. A value of one line keeps a stray line break visible.
func headerValue(value string) string {
	if !strings.Contains(strings.TrimSpace(value), "\n") {
		return Line(value)
	}
	return strings.ReplaceAll(Lines(MaxLine, value), "\n", "\n    ")
}

// Truncate truncates text to limit bytes, and appends a note if that leaves anything out. The
// result isn't escaped.
func Truncate[T string | []byte](text T, limit int) string {
	kept := prefix(text, limit)
	omitted := len(text) - len(kept)
	if omitted == 0 {
		return string(text)
	}
	return string(kept) + " … (" + Plural(omitted, "more byte") + " left out)"
}

// prefix returns at most limit bytes from the start of text, without splitting a UTF-8 character.
func prefix[T string | []byte](text T, limit int) T {
	if len(text) <= limit {
		return text
	}

	// Back up by no more than one character's length, since the text may not be valid UTF-8.
	end := limit
	for end > max(limit-utf8.UTFMax, 0) && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end]
}

// joinEscaped escapes each line and joins the results with line breaks.
func joinEscaped(lines []string) string {
	escaped := make([]string, len(lines))
	for i, line := range lines {
		escaped[i] = escape(line)
	}
	return strings.Join(escaped, "\n")
}
