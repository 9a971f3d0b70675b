package commands

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

const (
	// exampleTime includes milliseconds because Kafka's tool for rewinding a consumer group
	// requires them.
	exampleTime = "2026-03-01T09:30:00.000Z"

	quoteTimeHint = "if the time contains spaces, put it in quotes or write it like " + exampleTime
)

// timeLayouts lists the formats that users are likely to paste. "{zone}" stands for each of
// [zoneLayouts].
var timeLayouts = []string{
	// The output of this library and psql, and the ISO formats of git and date.
	"2006-01-02T15:04:05{zone}",
	"2006-01-02 15:04:05{zone}",
	"2006-01-02 15:04:05 {zone}",

	// The same without seconds.
	"2006-01-02T15:04{zone}",
	"2006-01-02 15:04{zone}",
	"2006-01-02 15:04 {zone}",

	// The output of package log, with a zone added by hand.
	"2006/01/02 15:04:05 {zone}",

	// The default format of git, and that of email headers.
	"Mon Jan 2 15:04:05 2006 {zone}",
	"Mon, 2 Jan 2006 15:04:05 {zone}",

	// The default format of date, which depends on the locale.
	"Mon Jan 2 15:04:05 {zone} 2006",
	"Mon Jan 2 3:04:05 PM {zone} 2006",
	"Mon 2 Jan 15:04:05 {zone} 2006",
	"Mon 2 Jan 2006 15:04:05 {zone}",
	"Mon 2 Jan 2006 3:04:05 PM {zone}",
}

// zoneLayouts has only numeric offsets. Package time would look up an abbreviation in the local
// zone, and silently treat an unknown one as UTC.
var zoneLayouts = []string{"Z07:00", "Z0700", "Z07"}

// zoneOffsets has only unambiguous abbreviations. For example, it leaves out CST, CDT and PST,
// which are also used in China, Cuba and the Philippines.
var zoneOffsets = map[string]string{
	"UTC": "+00", "GMT": "+00",
	"WET": "+00", "WEST": "+01", "CET": "+01", "CEST": "+02", "EET": "+02", "EEST": "+03",
	"EST": "-05", "EDT": "-04", "MST": "-07", "MDT": "-06", "PDT": "-07",
	"MSK": "+03", "SAST": "+02", "HKT": "+08", "JST": "+09", "KST": "+09",
	"AWST": "+08", "ACST": "+09:30", "ACDT": "+10:30", "AEST": "+10", "AEDT": "+11", "NZST": "+12", "NZDT": "+13",
}

// goTimeSuffix matches an offset followed by the zone name and monotonic clock reading that
// [time.Time.String] appends. The first group is the offset.
var goTimeSuffix = regexp.MustCompile(`( [+-]\d{4}) ([A-Za-z]{3,5}|[+-]\d+)( m=\S+)?\s*$`)

// ParseSince parses the value of --since. It refuses a time whose zone is missing or ambiguous. A
// guess could be hours off, and the deleted claims would then not match the writes that the user
// has undone.
func ParseSince(text string) (time.Time, error) {
	normalized := normalizeZone(text)

	for _, layout := range timeLayouts {
		for _, zone := range zoneLayouts {
			since, err := time.Parse(strings.Replace(layout, "{zone}", zone, 1), normalized)
			if err != nil {
				continue
			}

			isPlausible := since.Unix() >= 0 && !since.After(time.Now())
			if isPlausible {
				return since, nil
			}
		}
	}

	return time.Time{}, fmt.Errorf("--since needs a time in the past with a time zone, such as %s, but got %q. "+
		`Use Z for UTC or a numeric offset ("date +%%z" prints yours), since abbreviations like CST are ambiguous`,
		exampleTime, text)
}

// normalizeZone reduces the zone in text to a numeric offset where possible, and collapses
// whitespace.
func normalizeZone(text string) string {
	words := strings.Fields(goTimeSuffix.ReplaceAllString(text, "$1"))
	for i, word := range words {
		if offset, ok := zoneOffsets[word]; ok {
			words[i] = offset
		}
	}
	return strings.Join(words, " ")
}
