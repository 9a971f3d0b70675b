package display

import "bytes"

const (
	// contextLines is the number of unchanged lines shown before and after a change.
	contextLines = 2

	// contextBytes is how much of a long line is shown before its first difference.
	contextBytes = MaxSummary

	// changeChunkLines is the number of lines taken from each payload when the end of a change is
	// too far ahead to find. A long change is therefore shown in several chunks.
	changeChunkLines = 20

	// lookaheadLines limits the search for the end of a change.
	lookaheadLines = 2 * changeChunkLines

	// maxDiffLines limits a diff to about as much as anyone will read.
	maxDiffLines = 300
)

const (
	signRemoved = "-"
	signAdded   = "+"
	signNone    = " "
)

// DiffLine is one line of a diff.
type DiffLine struct {
	// Sign is "-" for a removed line, "+" for an added line, and a space for an unchanged line or a
	// note.
	Sign string

	// Text is the line's content, truncated and escaped.
	Text string
}

// Diff compares two payloads line by line, and returns the first changes with some context around
// them.
//
// Payloads can have millions of lines, and finding a minimal diff would be too slow for them.
// Instead, Diff reads through both payloads in step, and wherever they diverge it looks a fixed
// distance ahead for a line that they share. The result may be longer than necessary, but it's
// quick to compute for any input.
func Diff(before, after []byte) []DiffLine {
	original, edited := splitPayloads(before, after)

	var diff []DiffLine
	for len(diff) <= maxDiffLines {
		run := readUnchanged(&original, &edited)
		run.followsChange = len(diff) > 0
		run.precedesChange = !original.isDone || !edited.isDone
		if !run.followsChange && !run.precedesChange {
			return []DiffLine{{Sign: signNone, Text: "Only the whitespace has changed."}}
		}

		diff = append(diff, run.diffLines()...)
		if !run.precedesChange {
			return diff
		}

		removed, added := findChange(original.peek(lookaheadLines), edited.peek(lookaheadLines))
		diff = append(diff, changedLines(signRemoved, removed, added)...)
		diff = append(diff, changedLines(signAdded, added, removed)...)
		original.skip(len(removed))
		edited.skip(len(added))
	}

	note := "Only the first " + Plural(maxDiffLines, "line") + " of the diff are shown."
	return append(diff[:maxDiffLines], DiffLine{Sign: signNone, Text: note})
}

// unchangedRun is a sequence of zero or more lines that are the same in both payloads.
type unchangedRun struct {
	start          lineReader
	length         int
	followsChange  bool
	precedesChange bool
}

// readUnchanged advances both readers to their next difference, and returns the lines that it
// passed.
func readUnchanged(original, edited *lineReader) unchangedRun {
	run := unchangedRun{start: *original}
	for !original.isDone && !edited.isDone && bytes.Equal(original.line, edited.line) {
		original.advance()
		edited.advance()
		run.length++
	}
	return run
}

// diffLines returns the run's lines that are close to a change, with a single ellipsis in place of
// the rest.
func (u unchangedRun) diffLines() []DiffLine {
	ellipsis := DiffLine{Sign: signNone, Text: "…"}

	var diff []DiffLine
	reader := u.start
	for i := range u.length {
		isNearPrevious := u.followsChange && i < contextLines
		isNearNext := u.precedesChange && i >= u.length-contextLines

		if isNearPrevious || isNearNext {
			diff = append(diff, DiffLine{Sign: signNone, Text: escape(Truncate(reader.line, MaxLine))})
		} else if len(diff) == 0 || diff[len(diff)-1] != ellipsis {
			diff = append(diff, ellipsis)
		}
		reader.advance()
	}
	return diff
}

// findChange finds the nearest line that both sides share, and returns the lines that come before
// it on each side. If there's no such line within reach, it returns a chunk of each side.
func findChange(original, edited [][]byte) (removed, added [][]byte) {
	// Try the smallest changes first. A change's size is its i removed lines plus its j added
	// lines.
	for size := range lookaheadLines {
		for i := range size + 1 {
			j := size - i
			if i < len(original) && j < len(edited) && bytes.Equal(original[i], edited[j]) {
				return original[:i], edited[:j]
			}
		}
	}

	removed = original[:min(len(original), changeChunkLines)]
	added = edited[:min(len(edited), changeChunkLines)]
	return removed, added
}

// changedLines formats one side of a change. Each line is paired with the one at the same index on
// the other side to choose which part of it to show.
func changedLines(sign string, lines, otherSide [][]byte) []DiffLine {
	diff := make([]DiffLine, len(lines))
	for i, line := range lines {
		firstDifference := 0
		if i < len(otherSide) {
			firstDifference = commonPrefixLength(line, otherSide[i])
		}
		diff[i] = DiffLine{Sign: sign, Text: excerpt(line, firstDifference)}
	}
	return diff
}

func commonPrefixLength(a, b []byte) int {
	n := 0
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return n
}

// excerpt truncates and escapes a changed line. If the first difference is far into the line, the
// excerpt starts shortly before it, so that truncation doesn't hide the change.
func excerpt(line []byte, firstDifference int) string {
	if firstDifference < MaxLine/2 {
		return escape(Truncate(line, MaxLine))
	}

	omitted := len(prefix(line, firstDifference-contextBytes))
	return "(" + Plural(omitted, "byte") + " left out) … " + escape(Truncate(line[omitted:], MaxLine))
}
