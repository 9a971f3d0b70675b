package display

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// ExactTime returns t in UTC, to the second.
func ExactTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }

// Ago returns how long ago t was, in the largest unit.
func Ago(t time.Time) string {
	if t.IsZero() {
		return "none"
	}
	d := time.Since(t)
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"day", 24 * time.Hour}, {"hour", time.Hour}, {"minute", time.Minute}} {
		if n := int(d / unit.size); n > 0 {
			return Plural(n, unit.name) + " ago"
		}
	}
	return "just now"
}

// Amount formats a number for people, as in "5,933" or "14.8 million".
func Amount(n int64) string {
	text := strconv.FormatInt(n, 10)
	switch {
	case n >= 1e6:
		return fmt.Sprintf("%.1f million", float64(n)/1e6)
	case n >= 1e3:
		return text[:len(text)-3] + "," + text[len(text)-3:]
	}
	return text
}

// Plural returns an amount with its noun, as in "1 event" or "5,933 events".
func Plural[N int | int64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%s %ss", Amount(int64(n)), noun)
}

// Chart returns an SVG path of bars in a box of len(counts) by 24. A replay may exceed the box, so that it does not flatten
// the rest.
func Chart(counts []int64) string {
	busy := slices.DeleteFunc(slices.Sorted(slices.Values(counts)), func(n int64) bool { return n == 0 })
	if len(busy) == 0 {
		return ""
	}
	top := min(busy[len(busy)-1], 4*busy[len(busy)/2])
	var path strings.Builder
	for i, n := range counts {
		if n > 0 {
			fmt.Fprintf(&path, "M%d 24v-%.1fh.7V24z", i, min(24, max(1.5, 24*float64(n)/float64(top))))
		}
	}
	return path.String()
}
