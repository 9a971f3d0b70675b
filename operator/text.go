package operator

import (
	"bytes"
	"cmp"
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

// This file bounds and escapes the texts of producers and handlers.

// These limits are in bytes. Escapes make a text up to six times as long.
const (
	maxSummary = 200
	maxLine    = 2 << 10
	maxPayload = 16 << 10
	// The command is the way to get a payload that is too long for the page.
	maxPrintedPayload = 16 << 20
)

// maxIndent is the deepest level of JSON that is indented further.
const maxIndent = 10

func eventName(id string) string { return cmp.Or(visible(id), "Without an event ID") }

// summary returns the beginning of an error, without the stack of a panic.
func summary(text string) string {
	text = strings.TrimSpace(text)
	line, _, _ := strings.Cut(text, "\n")
	if line = prefix(line, maxSummary); line != text {
		line += " …"
	}
	return escape(line)
}

// visible returns a text as one line.
func visible(text string) string { return escape(cut(text, maxLine)) }

// lines returns up to limit bytes of a text with its line breaks.
func lines(limit int, text string) string {
	parts := strings.Split(strings.NewReplacer("\r\n", "\n", "\t", "  ").Replace(cut(text, limit)), "\n")
	for i, part := range parts {
		parts[i] = escape(part)
	}
	return strings.Join(parts, "\n")
}

// indented is [lines] for a payload. It indents JSON, and changes nothing but its white space. A payload that is cut stays as it is.
func indented(limit int, payload []byte) string {
	if len(payload) > limit || !json.Valid(payload) {
		return lines(limit, string(payload))
	}
	parts := payloadLines(payload)
	for i, part := range parts {
		parts[i] = escape(part)
	}
	return strings.Join(parts, "\n")
}

// payloadLines splits a payload, and indents it if it is JSON. It escapes nothing.
func payloadLines(payload []byte) (parts []string) {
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

// headers returns a line for each entry.
func headers(metadata message.Metadata) []byte {
	var entries []string
	for _, name := range slices.Sorted(maps.Keys(metadata)) {
		entries = append(entries, visible(name)+": "+visible(metadata[name]))
	}
	return []byte(strings.Join(entries, "\n"))
}

func cut[T string | []byte](text T, limit int) string {
	if kept := prefix(text, limit); len(kept) < len(text) {
		return string(kept) + " … (" + plural(len(text)-len(kept), "more byte") + " left out)"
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

// unescape returns the ID that [escape] has printed as text.
func unescape(text string) string {
	return escaped.ReplaceAllStringFunc(text, func(code string) string {
		if r, _, _, _ := strconv.UnquoteChar(code, 0); escape(string(r)) == code {
			return string(r)
		}
		return code
	})
}

// escapeJSON escapes the control characters that JSON allows in strings, because terminals obey them. The value stays the same.
func escapeJSON(text []byte) []byte {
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
