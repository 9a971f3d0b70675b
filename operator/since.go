package operator

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"time"
)

const (
	// exampleTime has milliseconds, because Kafka's tool for the rewind needs them.
	exampleTime = "2026-03-01T09:30:00.000Z"

	quoteTime = "put a time with spaces in quotes, or use a form such as " + exampleTime
)

// timeLayouts have no abbreviation of a zone, because package time reads one by the local zone, or else as UTC.
var timeLayouts = []string{
	// The library, psql and the ISO formats of git and date print these.
	"2006-01-02T15:04:05{zone}", "2006-01-02 15:04:05{zone}", "2006-01-02 15:04:05 {zone}",
	// A person may leave out the seconds, or add the zone to a time of package log.
	"2006-01-02T15:04{zone}", "2006-01-02 15:04{zone}", "2006-01-02 15:04 {zone}", "2006/01/02 15:04:05 {zone}",
	// These are git's default and the format of emails.
	"Mon Jan 2 15:04:05 2006 {zone}", "Mon, 2 Jan 2006 15:04:05 {zone}",
	// The default of date depends on the locale.
	"Mon Jan 2 15:04:05 {zone} 2006", "Mon Jan 2 3:04:05 PM {zone} 2006", "Mon 2 Jan 15:04:05 {zone} 2006",
	"Mon 2 Jan 2006 15:04:05 {zone}", "Mon 2 Jan 2006 3:04:05 PM {zone}",
}

// zoneOffsets has only abbreviations with one meaning. For example, CST is also used in China, CDT in Cuba, and PST in the Philippines.
var zoneOffsets = map[string]string{
	"UTC": "+00", "GMT": "+00", "WET": "+00", "WEST": "+01", "CET": "+01", "CEST": "+02", "EET": "+02", "EEST": "+03",
	"EST": "-05", "EDT": "-04", "MST": "-07", "MDT": "-06", "PDT": "-07",
	"MSK": "+03", "SAST": "+02", "HKT": "+08", "JST": "+09", "KST": "+09",
	"AWST": "+08", "ACST": "+09:30", "ACDT": "+10:30", "AEST": "+10", "AEDT": "+11", "NZST": "+12", "NZDT": "+13",
}

// afterOffset matches the name of the zone and the monotonic clock, which [time.Time.String] adds to the offset.
var afterOffset = regexp.MustCompile(`( [+-]\d{4}) ([A-Za-z]{3,5}|[+-]\d+)( m=\S+)?\s*$`)

// parseSince refuses a time without a certain zone. It could be hours off, and would then cover other events than the undo.
func parseSince(text string) (time.Time, error) {
	words := strings.Fields(afterOffset.ReplaceAllString(text, "$1"))
	for i, word := range words {
		words[i] = cmp.Or(zoneOffsets[word], word)
	}
	for _, layout := range timeLayouts {
		for _, zone := range []string{"Z07:00", "Z0700", "Z07"} {
			t, err := time.Parse(strings.Replace(layout, "{zone}", zone, 1), strings.Join(words, " "))
			if err == nil && t.Unix() >= 0 && !t.After(time.Now()) {
				return t, nil
			}
		}
	}
	return time.Time{}, fmt.Errorf("%w: --since takes a past time with its zone, such as %s, and got %q. "+
		"Z means UTC; for another zone, write its offset, which date +%%z prints, because a name such as CST can mean several", errRefused, exampleTime, text)
}
