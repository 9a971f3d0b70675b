package search

import "github.com/watermill-idempotency/idempotency/internal/tables"

// HistoryStatements read the rows of the ordering key $1. Each one needs a budget in
// integration/internal/costtest. On MySQL, they take their timeout as an extra, final argument.
type HistoryStatements struct {
	// These take a time and a row count. They skip that many rows before the time, and return the time
	// of the next row, if there is one.
	nthClaim  string
	nthCall   string
	nthChange string

	// These take the inclusive start and the exclusive end of a period.
	claims  string
	calls   string
	changes string

	// These take a limit. They start from the unfinished rows of all ordering keys, which are usually
	// far fewer than the finished rows of one.
	failures    string
	openCalls   string
	unpublished string
}

// The dialects of [HistoryStatements] differ in these placeholders:
//
//	{select $n}      starts the query, whose timeout is argument n
//	{time col}       selects a time for tables.Timestamp
//	{timeArg $n}     converts an argument from tables.Tables.FormatTime
//	{now}            the current time
//	{callKey}        the column of a call's operation key
//	{useIndex name}  forces the use of an index
//	{useOpenCalls}   forces the use of the index of calls without a response
//	{unindexed col}  keeps PostgreSQL, which has no hints, from using an index on a binary column
//	{noLimit}        overrides MySQL's sql_select_limit
var (
	postgreSQLHistory = tables.Placeholders{
		"select":       "select",
		"time":         "to_json({arg})",
		"timeArg":      "{arg}",
		"now":          "now()",
		"callKey":      "key",
		"useIndex":     "",
		"useOpenCalls": "",
		"unindexed":    "{arg} || ''::bytea",
		"noLimit":      "",
	}

	mySQLHistory = tables.Placeholders{
		"select":       placeholders["selectWithin"],
		"time":         "concat({arg})",
		"timeArg":      "cast({arg} as datetime(6))",
		"now":          "utc_timestamp(6)",
		"callKey":      "call_key",
		"useIndex":     "force index ({arg})",
		"useOpenCalls": "force index (idempotency_call_unanswered)",
		"unindexed":    "{arg}",
		"noLimit":      "limit 1000000",
	}

	sqliteHistory = tables.Placeholders{
		"select":       "select",
		"time":         "{arg}",
		"timeArg":      "{arg}",
		"now":          "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"callKey":      "key",
		"useIndex":     "indexed by {arg}",
		"useOpenCalls": "indexed by idempotency_call_open",
		"unindexed":    "{arg}",
		"noLimit":      "",
	}
)

func buildHistoryStatements(fill tables.Filler) HistoryStatements {
	const callColumns = `name, {callKey}, subscriber_id, event_id, {time begun_at}, answer is not null, answer is null and held_until > {now}`

	// Only the first page has calls without a response, so they don't count toward any page.
	const isAnswered = ` and answer is not null`

	fromIndex := func(table string) string {
		return `
			from {schema}` + table + ` {useIndex ` + table + `_history} where ordering_key = $1 and `
	}
	nth := func(table, time, condition string) string {
		return fill(`{select $4} {time ` + time + `}` + fromIndex(table) +
			time + ` < {timeArg $2}` + condition + ` order by ` + time + ` desc limit 1 offset $3`)
	}
	inPeriod := func(columns, table, time, condition string) string {
		return fill(`{select $4} ` + columns + fromIndex(table) +
			time + ` >= {timeArg $2} and ` + time + ` < {timeArg $3}` + condition + ` order by ` + time + ` {noLimit}`)
	}

	// Scalar subqueries are never planned as a scan of all claims.
	ofClaim := func(column, alias string) string {
		return `(select ` + column + ` from {schema}idempotency_claim c where c.subscriber_id = ` + alias + `.subscriber_id and c.event_id = ` + alias + `.event_id)`
	}

	return HistoryStatements{
		nthClaim:  nth("idempotency_claim", "claimed_at", ""),
		nthCall:   nth("idempotency_call", "begun_at", isAnswered),
		nthChange: nth("idempotency_change", "changed_at", ""),

		claims:  inPeriod(`subscriber_id, event_id, topic, {time claimed_at}`, "idempotency_claim", "claimed_at", ""),
		calls:   inPeriod(callColumns, "idempotency_call", "begun_at", isAnswered),
		changes: inPeriod(`subscriber_id, event_id, position, changed_by, action, {time changed_at}`, "idempotency_change", "changed_at", ""),

		// A failure whose event has a claim is settled, unless it's a conflict.
		failures: fill(`{select $3} subscriber_id, event_id, topic, error, {time failed_at}, times from {schema}idempotency_failure f
			where ordering_key = $1 and (outcome = 'conflict' or ` + ofClaim("1", "f") + ` is null) order by failed_at limit $2`),

		openCalls: fill(`{select $3} ` + callColumns + `
			from {schema}idempotency_call {useOpenCalls} where answer is null and {unindexed ordering_key} = $1 order by begun_at limit $2`),

		unpublished: fill(`{select $3} subscriber_id, event_id,
				` + ofClaim("c.topic", "p") + `,
				` + ofClaim("{time c.claimed_at}", "p") + `, messages
			from (select subscriber_id, event_id, count(*) as messages from {schema}idempotency_produced_message group by subscriber_id, event_id) p
			where ` + ofClaim("c.ordering_key", "p") + ` = $1 limit $2`),
	}
}
