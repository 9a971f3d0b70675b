package display

import (
	"fmt"
	"strconv"
	"time"
)

// Count formats a count for readability, as in "5,933" or "14.8 million".
func Count(n int64) string {
	const (
		thousand = 1_000
		million  = 1_000_000
	)

	switch {
	case n >= million:
		return fmt.Sprintf("%.1f million", float64(n)/million)
	case n >= thousand:
		return fmt.Sprintf("%d,%03d", n/thousand, n%thousand)
	default:
		return strconv.FormatInt(n, 10)
	}
}

// Plural formats a count with its noun, as in "1 event" or "5,933 events".
func Plural[N int | int64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%s %ss", Count(int64(n)), noun)
}

// ExactTime formats t in UTC, to the second.
func ExactTime(t time.Time) string {
	return t.UTC().Format("2006-01-02 15:04:05 UTC")
}

// Ago formats the time since t in the largest unit that fits, as in "3 hours ago". It returns
// "none" for the zero time.
func Ago(t time.Time) string {
	if t.IsZero() {
		return "none"
	}

	elapsed := time.Since(t)
	if elapsed < time.Minute {
		return "just now"
	}
	return Span(int64(elapsed/time.Second)) + " ago"
}

// Span formats a number of seconds in the largest unit that fits, as in "3 hours". It doesn't take
// a [time.Duration], which can't exceed 292 years.
func Span(seconds int64) string {
	const (
		minute = 60
		hour   = 60 * minute
		day    = 24 * hour
	)

	switch {
	case seconds >= day:
		return Plural(seconds/day, "day")
	case seconds >= hour:
		return Plural(seconds/hour, "hour")
	case seconds >= minute:
		return Plural(seconds/minute, "minute")
	default:
		return Plural(seconds, "second")
	}
}
