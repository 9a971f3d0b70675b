package sqlstate

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/database/drivers"
)

// Vitess has four numbers for most of its own errors, so only their texts distinguish them.
var (
	vitessOutage = regexp.MustCompile(`VT15001|VT09032|VT1400[1-3]|code = (Unavailable|Code\(1[78]\))|no healthy tablet|is either down or nonexistent` +
		`|operation not allowed in state|(wrong|invalid) tablet type|not serving|being resharded|reparent operation|enforce denied tables` +
		`|Connection Closed|connection pool|primary buffer|buffer full|transaction \d+: not found`)
	vitessLimit = regexp.MustCompile(`[rR]ow count exceeded|message larger than max`)
	vitessShard = regexp.MustCompile(`keyspace: *"([^"]*)" +shard: *"([^"]*)"`)
)

const secondShard = "multi-db transaction attempted"

// Explain adds the remedy to the error with which vtgate refuses a second shard. It returns other errors as they are.
func Explain(err error) error {
	if strings.Contains(vitessText(err), secondShard) && Fault(err) == handler {
		return fmt.Errorf("the handler used a second shard or keyspace; use only rows on the shard of its claim: %w", err)
	}
	return err
}

func vitessFault(err error) (fault idempotency.Fault, isKnown bool) {
	text := vitessText(err)
	if text == "" {
		return handler, false
	}
	if strings.Contains(text, secondShard) {
		// Two shards share rows only if resharding has replaced the first one during the transaction.
		shards := vitessShard.FindAllStringSubmatch(text, -1)
		for i, s := range shards {
			if first := shards[0]; i > 0 && s[1] == first[1] && beginsBeforeEnd(s[2], first[2]) && beginsBeforeEnd(first[2], s[2]) {
				return database, true
			}
		}
		return handler, true
	}
	if vitessLimit.MatchString(text) {
		return handler, true
	}
	return database, vitessOutage.MatchString(text)
}

// vitessText returns the text of an error that may be Vitess' own, without the statement and its values.
func vitessText(err error) string {
	const unknown, exhausted, interrupted, internal = 1105, 1203, 1317, 1815
	if number, _ := drivers.MySQLCode(err); number != unknown && number != exhausted && number != interrupted && number != internal {
		return ""
	}
	text, _, _ := strings.Cut(err.Error(), "Sql: ")
	return text
}

// beginsBeforeEnd takes the names of shards, such as "40-80", "80-" and "0".
func beginsBeforeEnd(shard, other string) bool {
	begin, _, _ := strings.Cut(shard, "-")
	_, end, _ := strings.Cut(other, "-")
	return end == "" || strings.TrimRight(begin, "0") < strings.TrimRight(end, "0")
}
