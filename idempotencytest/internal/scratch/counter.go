package scratch

import (
	"slices"
	"strconv"
	"time"
)

// counterStepLimit separates in-memory counters from the database's own. With [AdvancedIDs],
// sequences and auto-increment columns skip more IDs than this.
const counterStepLimit = 1000

// CounterStep describes a column whose value grew slightly from one run to the next.
type CounterStep struct {
	Column string
	From   int64
	To     int64
}

// FindCounterStep returns the first column that grew like a counter, or nil if none did.
func (ignored IgnoreList) FindCounterStep(before, after Snapshot) *CounterStep {
	for name, column := range changedColumns(before, after) {
		if ignored.coversColumn(name, column) {
			continue
		}
		index := slices.Index(before[name].columns, column)

		from, ok := highestInteger(before[name].sortedValues(index))
		if !ok || isCurrentUnixTime(from) {
			continue
		}
		to, ok := highestInteger(after[name].sortedValues(index))
		if !ok {
			continue
		}

		if to > from && to-from < counterStepLimit {
			return &CounterStep{Column: name + "." + column, From: from, To: to}
		}
	}
	return nil
}

// highestInteger returns the highest of the values that are integers, and whether there are any.
func highestInteger(values []string) (int64, bool) {
	var integers []int64
	for _, value := range values {
		if n, err := strconv.ParseInt(value, 10, 64); err == nil {
			integers = append(integers, n)
		}
	}

	if len(integers) == 0 {
		return 0, false
	}
	return slices.Max(integers), true
}

// isCurrentUnixTime reports whether n is roughly the current time in any of the usual units.
func isCurrentUnixTime(n int64) bool {
	for _, t := range []time.Time{time.Unix(n, 0), time.UnixMilli(n), time.UnixMicro(n), time.Unix(0, n)} {
		if time.Since(t).Abs() < time.Hour {
			return true
		}
	}
	return false
}
