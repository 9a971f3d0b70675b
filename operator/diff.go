package operator

import (
	"slices"
	"unicode/utf8"
)

const (
	// diffContext is how many unchanged lines stand before and after a change.
	diffContext = 2
	// diffReach is how many lines a search for the end of a change may pass. A longer change is still shown.
	diffReach = 20
	// maxDiffLines is about as much as a person reads.
	maxDiffLines = 300
)

// diffLine is an escaped line. Sign is "-" if it is removed, "+" if it is added, and else a space.
type diffLine struct{ Sign, Text string }

// diff returns the first lines that differ. It need not find the shortest such list, so it takes little time for any input.
func diff(before, after []byte) (shown []diffLine) {
	old, edited := newLineReader(before), newLineReader(after)
	for {
		start, same := old, 0
		for a, b := old, edited; !a.isDone && !b.isDone && a.next().is(b.next()); same++ {
			old, edited = a, b
		}
		isEnd := old.isDone && edited.isDone
		if isEnd && shown == nil {
			return []diffLine{{" ", "Only white space differs."}}
		}
		shown = append(shown, unchanged(start, same, shown != nil, !isEnd)...)
		removed, added := nextChange(ahead(old), ahead(edited))
		for i := range removed {
			shown = append(shown, diffLine{"-", excerpt(old.next(), added[min(i, len(added)):])})
		}
		for i := range added {
			shown = append(shown, diffLine{"+", excerpt(edited.next(), removed[min(i, len(removed)):])})
		}
		if len(shown) > maxDiffLines {
			return append(shown[:maxDiffLines], diffLine{" ", "Only the first " + plural(maxDiffLines, "line") + " of the difference are shown."})
		} else if isEnd {
			return shown
		}
	}
}

// unchanged returns those of the next n lines that are near a change.
func unchanged(r lineReader, n int, followsChange, precedesChange bool) (shown []diffLine) {
	gap := diffLine{" ", "…"}
	for i := range n {
		if line := r.next(); followsChange && i < diffContext || precedesChange && i >= n-diffContext {
			shown = append(shown, diffLine{" ", excerpt(line, nil)})
		} else if len(shown) == 0 || shown[len(shown)-1] != gap {
			shown = append(shown, gap)
		}
	}
	return shown
}

func ahead(r lineReader) (lines []payloadLine) {
	for !r.isDone && len(lines) < 2*diffReach {
		lines = append(lines, r.next())
	}
	return lines
}

// nextChange returns the lines of each text that precede the nearest one that both have.
func nextChange(before, after []payloadLine) (removed, added []payloadLine) {
	for distance := range 2 * diffReach {
		for i := range distance + 1 {
			if j := distance - i; i < len(before) && j < len(after) && before[i].is(after[j]) {
				return before[:i], after[:j]
			}
		}
	}
	return before[:min(len(before), diffReach)], after[:min(len(after), diffReach)]
}

// excerpt escapes a line. If it is too long, it begins shortly before it differs from the first of the others.
func excerpt(line payloadLine, others []payloadLine) string {
	same := 0
	for len(others) > 0 && same < min(len(line.text), len(others[0].text)) && line.text[same] == others[0].text[same] {
		same++
	}
	if same < maxLine/2 {
		return visible(line.String())
	}
	start := same - maxSummary
	start += max(0, slices.IndexFunc(line.text[start:same], utf8.RuneStart))
	return "(" + plural(start, "byte") + " left out) … " + visible(string(line.text[start:]))
}
