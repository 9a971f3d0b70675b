package event

import (
	"fmt"
	"regexp"
	"strings"
	"time"
)

// maxQuotedTimestamp is how many characters of a bad timestamp an error quotes.
const maxQuotedTimestamp = 64

// timestampPattern splits an uppercased timestamp into its date, time of day and time zone.
//
// An offset may be followed by a suffix, which is ignored: Go's Time.String adds the zone's name
// and a monotonic clock reading, and Java adds a region in brackets. Only UTC and GMT are accepted
// without an offset, because names such as CST are ambiguous.
var timestampPattern = regexp.MustCompile(
	`^(?P<date>\d{4}-\d\d-\d\d|\d{8})` +
		`(?:[T ](?P<clock>[\d:.,]+))? ?` +
		`(?:(?P<utc>UTC|GMT)|(?P<offset>Z|[+-][\d:]+)(?: [\w+-]+(?: M=\S+)?|\[\S+\])?)?$`,
)

// A timestamp that matches timestampPattern is tried against every combination of these layouts.
var (
	dateTimeLayouts = []string{"2006-01-02T15:04:05", "2006-01-02T15:04", "20060102T150405"}
	offsetLayouts   = []string{"Z07:00", "Z0700", "Z07"}
)

// parseTimestamp parses an RFC 3339 timestamp, or one of the variants that databases and other
// languages produce.
func parseTimestamp(value string) (time.Time, error) {
	parsed, rfc3339Err := time.Parse(time.RFC3339, value)
	if rfc3339Err == nil {
		return parsed, nil
	}

	if parts, ok := splitTimestamp(value); ok {
		if parts.offset == "" {
			return time.Time{}, fmt.Errorf("time %.*q has no time zone; "+
				"have the producer append Z or an offset such as +01:00", maxQuotedTimestamp, value)
		}
		if variant, ok := parts.parse(); ok {
			return variant, nil
		}
	}

	// The parser's error quotes the whole value, twice.
	if len(value) > maxQuotedTimestamp {
		rfc3339Err = fmt.Errorf("can't parse time %.*q... (%d bytes)", maxQuotedTimestamp, value, len(value))
	}
	return time.Time{}, fmt.Errorf("%w; have the producer use RFC 3339 format, such as 2026-02-03T04:05:06Z",
		rfc3339Err)
}

// timestampParts is a timestamp that matched [timestampPattern]. Any part but the date may be
// empty.
type timestampParts struct {
	date   string
	clock  string
	offset string
}

func splitTimestamp(value string) (timestampParts, bool) {
	match := timestampPattern.FindStringSubmatch(strings.ToUpper(strings.TrimSpace(value)))
	if match == nil {
		return timestampParts{}, false
	}
	group := func(name string) string {
		return match[timestampPattern.SubexpIndex(name)]
	}

	parts := timestampParts{date: group("date"), clock: group("clock"), offset: group("offset")}
	if group("utc") != "" {
		parts.offset = "Z"
	}
	return parts, true
}

func (p timestampParts) parse() (time.Time, bool) {
	normalized := p.date + "T" + p.clock + p.offset

	for _, dateTimeLayout := range dateTimeLayouts {
		for _, offsetLayout := range offsetLayouts {
			if parsed, err := time.Parse(dateTimeLayout+offsetLayout, normalized); err == nil {
				return parsed, true
			}
		}
	}
	return time.Time{}, false
}
