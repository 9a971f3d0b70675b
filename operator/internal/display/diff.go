package display

import (
	"bytes"
	"encoding/json"
	"strings"
)

const (
	// diffContext is how many unchanged lines stand before and after a change.
	diffContext = 2
	// diffReach is how many lines a search for the end of a change may pass. A longer change is still shown.
	diffReach = 20
	// maxDiffLines is about as much as a person reads.
	maxDiffLines = 300
	// maxIndented is in bytes. Indenting can take a hundred times as much memory as the payload.
	maxIndented = 256 << 10
)

// DiffLine is an escaped line. Sign is "-" if it is removed, "+" if it is added, and else a space.
type DiffLine struct{ Sign, Text string }

// Diff returns the first lines that differ. It need not find the shortest such list, so it takes little time for any input.
func Diff(before, after []byte) (shown []DiffLine) {
	old, edited := lineReaders(before, after)
	for len(shown) <= maxDiffLines {
		start := old
		same := skipSame(&old, &edited)
		isEnd := old.isDone && edited.isDone
		if isEnd && shown == nil {
			return []DiffLine{{" ", "Only white space differs."}}
		}
		shown = append(shown, unchanged(start, same, shown != nil, !isEnd)...)
		if isEnd {
			return shown
		}
		removed, added := nextChange(ahead(old), ahead(edited))
		for i := range removed {
			shown = append(shown, DiffLine{"-", excerpt(old.next(), added, i)})
		}
		for i := range added {
			shown = append(shown, DiffLine{"+", excerpt(edited.next(), removed, i)})
		}
	}
	return append(shown[:maxDiffLines], DiffLine{" ", "Only the first " + Plural(maxDiffLines, "line") + " of the difference are shown."})
}

// lineReader keeps no list of lines, because there may be millions. A copy of it can read ahead.
type lineReader struct {
	rest      []byte
	separator string
	isDone    bool
}

// lineReaders indents JSON. If that is too large, each comma ends a line.
func lineReaders(before, after []byte) (old, edited lineReader) {
	separator := "\n"
	if max(len(before), len(after)) <= maxIndented {
		before, after = []byte(strings.Join(PayloadLines(before), "\n")), []byte(strings.Join(PayloadLines(after), "\n"))
	} else if json.Valid(before) && json.Valid(after) {
		before, after, separator = Compact(before), Compact(after), ","
	}
	return lineReader{rest: before, separator: separator}, lineReader{rest: after, separator: separator}
}

func (r *lineReader) next() []byte {
	line, rest, hasMore := bytes.Cut(r.rest, []byte(r.separator))
	r.rest, r.isDone = rest, !hasMore
	return line
}

func ahead(r lineReader) (lines [][]byte) {
	for !r.isDone && len(lines) < 2*diffReach {
		lines = append(lines, r.next())
	}
	return lines
}

// skipSame moves both readers to their next difference, and returns how many lines that took.
func skipSame(old, edited *lineReader) (n int) {
	a, b := *old, *edited
	for !a.isDone && !b.isDone && bytes.Equal(a.next(), b.next()) {
		*old, *edited, n = a, b, n+1
	}
	return n
}

// unchanged returns those of the next n lines that are near a change.
func unchanged(r lineReader, n int, followsChange, precedesChange bool) (shown []DiffLine) {
	gap := DiffLine{" ", "…"}
	for i := range n {
		if line := r.next(); followsChange && i < diffContext || precedesChange && i >= n-diffContext {
			shown = append(shown, DiffLine{" ", escape(Cut(line, MaxLine))})
		} else if len(shown) == 0 || shown[len(shown)-1] != gap {
			shown = append(shown, gap)
		}
	}
	return shown
}

// nextChange returns the lines of each text that precede the nearest one that both have.
func nextChange(before, after [][]byte) (removed, added [][]byte) {
	for distance := range 2 * diffReach {
		for i := range distance + 1 {
			if j := distance - i; i < len(before) && j < len(after) && bytes.Equal(before[i], after[j]) {
				return before[:i], after[:j]
			}
		}
	}
	return before[:min(len(before), diffReach)], after[:min(len(after), diffReach)]
}

// excerpt escapes a line. If it is too long, it begins shortly before it differs from others[i].
func excerpt(line []byte, others [][]byte, i int) string {
	same := 0
	for i < len(others) && same < min(len(line), len(others[i])) && line[same] == others[i][same] {
		same++
	}
	if same < MaxLine/2 {
		return escape(Cut(line, MaxLine))
	}
	start := len(prefix(line, same-MaxSummary))
	return "(" + Plural(start, "byte") + " left out) … " + escape(Cut(line[start:], MaxLine))
}
