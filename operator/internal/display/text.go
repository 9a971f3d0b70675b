// Package display turns values into text for people. It bounds and escapes the texts of producers and handlers.
package display

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/ThreeDotsLabs/watermill/message"
)

// These limits are in bytes. Escapes make a text up to six times as long.
const (
	MaxSummary = 200
	MaxLine    = 2 << 10
	MaxPayload = 16 << 10
)

// maxIndent is the deepest level of JSON that is indented further.
const maxIndent = 10

// Summary returns the beginning of an error, without the stack of a panic.
func Summary(text string) string {
	text = strings.TrimSpace(text)
	line, _, _ := strings.Cut(text, "\n")
	if line = prefix(line, MaxSummary); line != text {
		line += " …"
	}
	return escape(line)
}

// Line returns a text as one escaped line.
func Line(text string) string { return escape(Cut(text, MaxLine)) }

// Lines returns up to limit bytes of a text with its line breaks.
func Lines(limit int, text string) string {
	parts := strings.Split(strings.NewReplacer("\r\n", "\n", "\t", "  ").Replace(Cut(text, limit)), "\n")
	for i, part := range parts {
		parts[i] = escape(part)
	}
	return strings.Join(parts, "\n")
}

// Payload is [Lines] for a payload. It indents JSON, and changes nothing but its white space. A payload that is cut stays as it is.
func Payload(limit int, payload []byte) string {
	if len(payload) > limit || !json.Valid(payload) {
		return Lines(limit, string(payload))
	}
	parts := PayloadLines(payload)
	for i, part := range parts {
		parts[i] = escape(part)
	}
	return strings.Join(parts, "\n")
}

// PayloadLines splits a payload, and indents it if it is JSON. It escapes nothing.
func PayloadLines(payload []byte) (parts []string) {
	// The lines are indented below, because Indent would need over 100 MB for 16 KiB of brackets.
	var flat bytes.Buffer
	if json.Indent(&flat, bytes.TrimRight(payload, " \t\r\n"), "", "") != nil {
		return strings.Split(string(payload), "\n")
	}
	depth := 0
	for line := range strings.SplitSeq(flat.String(), "\n") {
		if line[0] == '}' || line[0] == ']' {
			depth--
		}
		parts = append(parts, strings.Repeat("  ", min(depth, maxIndent))+line)
		if last := line[len(line)-1]; last == '{' || last == '[' {
			depth++
		}
	}
	return parts
}

// Compact removes the white space from JSON. It returns any other text as it is.
func Compact(text []byte) []byte {
	var b bytes.Buffer
	if json.Compact(&b, text) != nil {
		return text
	}
	return b.Bytes()
}

// Headers returns a line for each entry.
func Headers(metadata message.Metadata) []byte {
	var entries []string
	for _, name := range slices.Sorted(maps.Keys(metadata)) {
		entries = append(entries, Line(name)+": "+Line(metadata[name]))
	}
	return []byte(strings.Join(entries, "\n"))
}

// Cut returns up to limit bytes of a text, and says how many it has left out. It escapes nothing.
func Cut[T string | []byte](text T, limit int) string {
	if kept := prefix(text, limit); len(kept) < len(text) {
		return string(kept) + " … (" + Plural(len(text)-len(kept), "more byte") + " left out)"
	}
	return string(text)
}

// prefix returns up to limit bytes, and does not split a character.
func prefix[T string | []byte](text T, limit int) T {
	end := min(limit, len(text))
	for end < len(text) && end > limit-utf8.UTFMax && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end]
}

// escape replaces characters that cannot be seen, or that reorder others. IDs come from producers, which may be hostile.
func escape(id string) string {
	var b strings.Builder
	for i, r := range id {
		_, size := utf8.DecodeRuneInString(id[i:])
		switch {
		case r == utf8.RuneError && size == 1:
			fmt.Fprintf(&b, `\x%02x`, id[i])
		case r == ' ' || unicode.IsGraphic(r) && !unicode.IsSpace(r):
			b.WriteRune(r)
		default:
			fmt.Fprintf(&b, `\u%04x`, r)
		}
	}
	return b.String()
}

var escaped = regexp.MustCompile(`\\u[0-9a-f]{4}`)

// Unescape returns the ID that [escape] has printed as text.
func Unescape(text string) string {
	return escaped.ReplaceAllStringFunc(text, func(code string) string {
		if r, _, _, _ := strconv.UnquoteChar(code, 0); escape(string(r)) == code {
			return string(r)
		}
		return code
	})
}

// EscapeJSON escapes the control characters that JSON allows in strings, because terminals obey them. The value stays the same.
func EscapeJSON(text []byte) []byte {
	var b bytes.Buffer
	for _, r := range string(text) {
		if r == '\n' || unicode.IsGraphic(r) {
			b.WriteRune(r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			fmt.Fprintf(&b, `\u%04x`, unit)
		}
	}
	return b.Bytes()
}
