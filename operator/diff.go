package operator

import "slices"

const (
	// diffContext is how many unchanged lines stand before and after a change.
	diffContext = 2
	// diffReach is how many lines a search for the end of a change may pass. A longer change is still shown in full.
	diffReach = 20
)

// diffLine is an escaped line. Sign is "-" if it is removed, "+" if it is added, and else a space.
type diffLine struct{ Sign, Text string }

// diff returns all lines that differ. It need not find the shortest such list, so it takes little time for any input.
func diff(before, after []string) []diffLine {
	var all []diffLine
	take := func(sign string, from []string, n int) (rest []string) {
		for _, text := range from[:n] {
			all = append(all, diffLine{sign, escape(text)})
		}
		return from[n:]
	}
	for len(before)+len(after) > 0 {
		if removed, added := nextMatch(before, after); removed+added > 0 {
			before, after = take("-", before, removed), take("+", after, added)
		} else {
			before, after = take(" ", before, 1), after[1:]
		}
	}
	return aroundChanges(all)
}

// nextMatch returns how many lines of each text precede the nearest one that both have.
func nextMatch(before, after []string) (removed, added int) {
	for distance := range 2 * diffReach {
		for removed := range distance + 1 {
			if added := distance - removed; removed < len(before) && added < len(after) && before[removed] == after[added] {
				return removed, added
			}
		}
	}
	return min(len(before), diffReach), min(len(after), diffReach)
}

// aroundChanges replaces the unchanged lines that are far from a change.
func aroundChanges(all []diffLine) (shown []diffLine) {
	isChanged, gap := func(l diffLine) bool { return l.Sign != " " }, diffLine{" ", "…"}
	if !slices.ContainsFunc(all, isChanged) {
		return []diffLine{{" ", "Only white space differs."}}
	}
	for i, line := range all {
		if slices.ContainsFunc(all[max(i-diffContext, 0):min(i+diffContext+1, len(all))], isChanged) {
			shown = append(shown, line)
		} else if len(shown) == 0 || shown[len(shown)-1] != gap {
			shown = append(shown, gap)
		}
	}
	return shown
}
