package display

import (
	"bytes"
	"encoding/json"
	"strings"
)

// maxIndentDepth is the nesting depth beyond which JSON isn't indented any further.
const maxIndentDepth = 10

// Payload is like [Lines], but indents a JSON payload that fits within limit. Indenting changes
// only the whitespace.
func Payload(limit int, payload []byte) string {
	if len(payload) > limit || !json.Valid(payload) {
		return Lines(limit, string(payload))
	}
	return joinEscaped(PayloadLines(payload))
}

// PayloadLines splits a payload into lines, indenting it first if it's JSON. The lines aren't
// escaped.
func PayloadLines(payload []byte) []string {
	// json.Indent is used only to insert the line breaks. It can't cap the indentation, so it would
	// need over 100 MB for 16 KiB of nested brackets.
	var unindented bytes.Buffer
	if err := json.Indent(&unindented, bytes.TrimRight(payload, " \t\r\n"), "", ""); err != nil {
		return strings.Split(string(payload), "\n")
	}

	var lines []string
	depth := 0
	for line := range strings.SplitSeq(unindented.String(), "\n") {
		if first := line[0]; first == '}' || first == ']' {
			depth--
		}

		indent := strings.Repeat("  ", min(depth, maxIndentDepth))
		lines = append(lines, indent+line)

		if last := line[len(line)-1]; last == '{' || last == '[' {
			depth++
		}
	}
	return lines
}

// Compact removes insignificant whitespace from JSON. Any other text is returned unchanged.
func Compact(text []byte) []byte {
	var compacted bytes.Buffer
	if err := json.Compact(&compacted, text); err != nil {
		return text
	}
	return compacted.Bytes()
}
