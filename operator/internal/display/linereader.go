package display

import (
	"bytes"
	"encoding/json"
	"strings"
)

// maxIndentedBytes is the size of the largest payload that [Diff] indents. Indenting can take a
// hundred times as much memory as the payload itself.
const maxIndentedBytes = 256 << 10

// lineReader is the cursor that [Diff] uses to step through a payload's lines. It doesn't build a
// slice of them, because there may be millions. A copy of a lineReader advances independently of
// the original.
type lineReader struct {
	// line is the current line. It's valid until isDone is set.
	line   []byte
	isDone bool

	// rest is the text after the current line. If the text ends with a separator, hasMore is true
	// even though rest is empty.
	rest    []byte
	hasMore bool

	separator []byte
}

// splitPayloads returns readers that split two payloads in the same way. JSON is indented so that
// each value is on its own line, or split at every comma if it's too large to indent.
func splitPayloads(before, after []byte) (original, edited lineReader) {
	separator := "\n"

	isSmall := len(before) <= maxIndentedBytes && len(after) <= maxIndentedBytes
	wasJSON, isJSON := json.Valid(before), json.Valid(after)

	switch {
	case wasJSON && isJSON && isSmall:
		before, after = indented(before), indented(after)
	case wasJSON && isJSON:
		before, after = Compact(before), Compact(after)
		separator = ","
	case isJSON && isSmall:
		before, after = layOutRepair(before, after)
	}

	return newLineReader(before, separator), newLineReader(after, separator)
}

// layOutRepair gives repaired JSON the layout of the broken text, which can't be indented. Otherwise,
// every line would look changed. A single line is split after each comma.
func layOutRepair(broken, repaired []byte) (before, after []byte) {
	isOneLine := func(text []byte) bool { return !bytes.ContainsRune(bytes.TrimSpace(text), '\n') }
	split := func(text []byte) []byte { return bytes.ReplaceAll(text, []byte(","), []byte(",\n")) }

	switch {
	case isOneLine(broken) && isOneLine(repaired):
		return split(broken), split(repaired)
	case isOneLine(broken):
		return split(bytes.TrimRight(broken, "\r\n")), split(Compact(repaired))
	case isOneLine(repaired):
		return broken, indented(repaired)
	default:
		// The kind of line break means nothing in JSON.
		toLF := strings.NewReplacer("\r\n", "\n")
		return []byte(toLF.Replace(string(broken))), []byte(toLF.Replace(string(repaired)))
	}
}

func indented(payload []byte) []byte {
	return []byte(strings.Join(PayloadLines(payload), "\n"))
}

// newLineReader returns a reader that's positioned at the first line of text.
func newLineReader(text []byte, separator string) lineReader {
	r := lineReader{rest: text, hasMore: true, separator: []byte(separator)}
	r.advance()
	return r
}

// advance moves to the next line, or sets isDone if there isn't one.
func (r *lineReader) advance() {
	if !r.hasMore {
		r.isDone = true
		return
	}
	r.line, r.rest, r.hasMore = bytes.Cut(r.rest, r.separator)
}

// skip advances by n lines.
func (r *lineReader) skip(n int) {
	for range n {
		r.advance()
	}
}

// peek returns up to n lines, starting with the current one, without advancing r.
func (r *lineReader) peek(n int) [][]byte {
	var lines [][]byte
	ahead := *r
	for !ahead.isDone && len(lines) < n {
		lines = append(lines, ahead.line)
		ahead.advance()
	}
	return lines
}
