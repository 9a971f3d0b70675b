package audit

import (
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Statements holds the audit log's SQL for one dialect. Package costtest must execute each
// statement.
type Statements struct {
	// insertChanges is the start of an INSERT, to be followed by one copy of changeValues per row.
	insertChanges string
	changeValues  string

	// findChanges takes an event ID and a limit.
	findChanges string

	// listChanges and listFinalFailures take a subscriber ID, the earliest time and a limit.
	listChanges       string
	listFinalFailures string

	// findFinalFailures is the start of a query, to be followed by a list of event IDs in
	// parentheses.
	findFinalFailures string

	// claimTime takes a subscriber ID and an event ID, and returns the time of the event's claim.
	// insertNotBefore inserts a change with that time or a later one. It takes the arguments of
	// changeValues and the time. Only MySQL has these two statements.
	claimTime       string
	insertNotBefore string

	// anyOldChange and purgeChanges take a subscriber ID and an age in seconds.
	anyOldChange string
	purgeChanges string

	// findNotes takes the subject of a [note].
	findNotes string
}

// The dialects differ only in how they handle times, and in whether a purge is limited to a batch.
// {time} is changed_at as text for [tables.Timestamp], {timeArg} is an argument from
// [tables.Tables.FormatTime], and {cutoff} is $2 seconds ago.
var (
	postgreSQLPlaceholders = tables.Placeholders{
		"now":        "clock_timestamp()",
		"time":       "to_json(changed_at)",
		"timeArg":    "{arg}",
		"cutoff":     "now() - make_interval(secs => $2)",
		"batchStart": "",
		"batchLimit": "",
	}

	mySQLPlaceholders = tables.Placeholders{
		"now":        "utc_timestamp(6)",
		"time":       "concat(changed_at)",
		"timeArg":    "cast({arg} as datetime(6))",
		"cutoff":     "utc_timestamp(6) - interval $2 second",
		"batchStart": "",
		"batchLimit": " limit 5000",
	}

	sqlitePlaceholders = tables.Placeholders{
		"now":        "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')",
		"time":       "changed_at",
		"timeArg":    "{arg}",
		"cutoff":     "strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds')",
		"batchStart": "from {schema}idempotency_change where (event_id, id) in (select event_id, id ",
		"batchLimit": " limit 5000)",
	}
)

func buildStatements(fill tables.Filler) Statements {
	const (
		selectChanges = `select subscriber_id, event_id, position, changed_by, action, {time} from {schema}idempotency_change`

		fromOldChanges = "from {schema}idempotency_change where subscriber_id = $1 and changed_at < {cutoff}"

		// In sharded tables, an event ID ends with "@" and the shard key, which the caller may have
		// left off. The range covers every such suffix, because "A" is the character after "@".
		matchesAnyShardKey = "event_id > concat($1, '@') and event_id < concat($1, 'A') and " +
			tables.PlainID + " = $1"
	)

	return Statements{
		insertChanges: fill(`insert into {schema}idempotency_change ({shardColumn}changed_at, event_id, id, subscriber_id, changed_by, action, position, ordering_key) values `),

		// In sharded tables, all entries have the shard key '0'. The parameters have no numbers
		// because this fragment is repeated for each row.
		changeValues: fill("({ifSharded '0', }{now}, ?, ?, ?, ?, ?, ?, ?)"),

		// {ifSharded SQL} expands to the SQL only in sharded tables. Where two spaces follow the
		// name, the second is part of that SQL.
		findChanges: fill(selectChanges + `
				where {ifSharded shard_key = '0' and }(event_id = $1{ifSharded  or ` + matchesAnyShardKey + `})
				order by changed_at desc limit $2`),

		listChanges: fill(selectChanges + `
				where {ifSharded shard_key = '0' and }subscriber_id = $1 and changed_at >= {timeArg $2}
				and action <> '` + OutboxFailure + `' order by changed_at desc limit $3`),

		listFinalFailures: fill(selectChanges + `
				where {ifSharded shard_key = '0' and }subscriber_id = $1 and changed_at >= {timeArg $2}
				and action = '` + FinalFailure + `' order by changed_at desc limit $3`),

		findFinalFailures: fill(selectChanges + `
				where {ifSharded shard_key = '0' and }action = '` + FinalFailure + `' and event_id in `),

		// This returns 0 or 1, and stops at the first old entry.
		anyOldChange: fill(`select count(*) from (select id ` + fromOldChanges + " order by changed_at limit 1) oldest limit 1"),

		purgeChanges: fill("delete {batchStart}" + fromOldChanges + "{batchLimit}"),

		findNotes: fill(`select changed_by, {time} from {schema}idempotency_change
				where {ifSharded shard_key = '0' and }event_id = $1 order by id limit 10000`),
	}
}

func mySQLStatements(fill tables.Filler) Statements {
	s := buildStatements(fill)
	s.claimTime = fill(`select concat(claimed_at) from {schema}idempotency_claim
				where {onShard}subscriber_id = $1 and event_id = $2 limit 1`, "onShard")
	s.insertNotBefore = s.insertChanges +
		fill(`({ifSharded '0', }greatest({now}, {timeArg $8}), $1, $2, $3, $4, $5, $6, $7)`)
	return s
}
