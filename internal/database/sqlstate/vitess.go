package sqlstate

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Vitess reports most of its own errors under these four MySQL error numbers, so they can only be
// told apart by their messages.
const (
	vitessUnknown     = 1105
	vitessExhausted   = 1203
	vitessInterrupted = 1317
	vitessInternal    = 1815
)

var (
	// vitessOutage matches temporary conditions, such as a failover or resharding. The library is
	// tested with Vitess 24, so check these texts when upgrading. The VT codes are defined in
	// Vitess's vterrors package.
	vitessOutage = regexp.MustCompile(strings.Join([]string{
		`VT15001`,                            // the transaction must be rolled back and retried
		`VT09032`,                            // a statement followed VT15001 without a ROLLBACK
		`VT1400[1-3]`,                        // no working connection to a tablet
		`code = (Unavailable|Code\(1[78]\))`, // 17 is CLUSTER_EVENT, and 18 is READ_ONLY
		`no healthy tablet`,
		`is either down or nonexistent`,
		`operation not allowed in state`,
		`(wrong|invalid) tablet type`,
		`not serving`,
		`being resharded`,
		`reparent operation`,
		`enforce denied tables`,
		`Connection Closed`,
		`connection pool`,
		`primary buffer`,
		`buffer full`,
		`transaction \d+: not found`,
	}, "|"))

	// vitessLimit matches errors for a statement that exceeds a size limit.
	vitessLimit = regexp.MustCompile(`[rR]ow count exceeded|message larger than max`)

	// vitessShard captures the keyspace and the name of a shard.
	vitessShard = regexp.MustCompile(`keyspace: *"([^"]*)" +shard: *"([^"]*)"`)
)

// secondShardText appears in vtgate's error for a transaction that touches a second shard.
const secondShardText = "multi-db transaction attempted"

// Explain adds advice to the error that vtgate returns when a handler touches a second shard. It
// returns other errors unchanged.
func Explain(err error) error {
	text, ok := vitessText(err)
	if ok && strings.Contains(text, secondShardText) && Fault(err) == handler {
		return fmt.Errorf("the handler used a second shard or keyspace; "+
			"keep all its queries on the shard that holds the event's claim "+
			"(see docs/guides/vitess.md#keep-each-event-on-one-shard): %w", err)
	}
	return err
}

// vitessFault classifies an error that Vitess itself raised. The fault is meaningful only if
// isKnown is true.
func vitessFault(err error) (fault idempotency.Fault, isKnown bool) {
	text, ok := vitessText(err)
	if !ok {
		return handler, false
	}

	switch {
	case strings.Contains(text, secondShardText):
		if wasResharded(text) {
			return database, true
		}
		return handler, true
	case vitessLimit.MatchString(text):
		return handler, true
	case vitessOutage.MatchString(text):
		return database, true
	default:
		return handler, false
	}
}

// vitessText returns err's message if Vitess may have raised the error. It cuts
// off the quoted statement and its values, which could match a pattern by accident.
func vitessText(err error) (string, bool) {
	number, _ := drivers.MySQLCode(err)
	switch number {
	case vitessUnknown, vitessExhausted, vitessInterrupted, vitessInternal:
		text, _, _ := strings.Cut(err.Error(), "Sql: ")
		return text, true
	default:
		return "", false
	}
}

// wasResharded reports whether the first shard named in an error message overlaps one of the
// others. That happens only if resharding replaced the first shard during the transaction.
func wasResharded(text string) bool {
	shards := parseShards(text)
	if len(shards) == 0 {
		return false
	}
	return slices.ContainsFunc(shards[1:], shards[0].overlaps)
}

// shard is a range of keys in a Vitess keyspace.
type shard struct {
	keyspace string

	// start and end are hexadecimal prefixes taken from the shard's name, such as "40-80", "80-" or
	// "0". An empty string leaves that side unbounded.
	start string
	end   string
}

// parseShards returns the shards named in an error message, in order.
func parseShards(text string) []shard {
	var shards []shard
	for _, match := range vitessShard.FindAllStringSubmatch(text, -1) {
		keyspace := match[1]
		name := match[2]

		start, end, _ := strings.Cut(name, "-")
		shards = append(shards, shard{keyspace: keyspace, start: start, end: end})
	}
	return shards
}

func (s shard) overlaps(other shard) bool {
	return s.keyspace == other.keyspace && s.startsBefore(other.end) && other.startsBefore(s.end)
}

func (s shard) startsBefore(end string) bool {
	// Trailing zeros don't matter: "80" and "8000" are the same boundary.
	return end == "" || strings.TrimRight(s.start, "0") < strings.TrimRight(end, "0")
}
