package outboxes

// repairStatements holds the SQL for corrections and set-aside messages. Its parameters are written
// as question marks where a statement has several rows.
type repairStatements struct {
	// asideNumbers returns the first $1 numbers in a table of set-aside messages.
	asideNumbers string

	// asideSummaries returns the number, time and summary of the first $2 messages after number $1.
	asideSummaries string

	// insertAside is followed by rows that take a number, a summary and an envelope.
	insertAside insertStatement

	// insertWaiting is followed by rows that take an envelope.
	insertWaiting insertStatement

	// replaceEnvelope stores the envelope $1 in the message with the number $2 and the stamp $3. It
	// must leave the stamp alone, or a forwarder with ordering keys would take the message for a new
	// one, and put it behind the others.
	replaceEnvelope string
}

// insertStatement inserts several rows. On sharded Vitess, each row also takes a shard key.
type insertStatement struct {
	into string
	row  string
}

var postgreSQLRepairs = repairStatements{
	asideNumbers:   `select id from {table} order by id limit $1`,
	asideSummaries: `select id, to_json(created_at), summary from {table} where id > $1 order by id limit $2`,

	insertAside: insertStatement{
		into: `{table} (id, summary, envelope, created_at)`,
		row:  `(?, ?, ?, clock_timestamp())`,
	},
	insertWaiting: insertStatement{
		into: `{table} (payload, uuid, metadata, transaction_id)`,
		row:  `(?::{payloadType}, gen_random_uuid(), json_build_object(), pg_current_xact_id())`,
	},

	replaceEnvelope: `update {table} set payload = $1::{payloadType} where "offset" = $2 and ` + PostgreSQLStamp + ` = $3`,
}

// MySQL gets envelopes in base64, as it does from the outbox. In hex, one that fit into
// max_allowed_packet there might not fit here.
var mySQLRepairs = repairStatements{
	asideNumbers:   selectWithLockTimeout + `id from {table} order by id limit $1`,
	asideSummaries: selectWithLockTimeout + `id, concat(created_at), summary from {table} where id > $1 order by id limit $2`,

	insertAside: insertStatement{
		into: `{table} (id, summary, envelope, created_at{ifSharded , shard_key})`,
		row:  `(?, ?, from_base64(?), utc_timestamp(6){ifSharded , ?})`,
	},
	insertWaiting: insertStatement{
		into: `{table} (envelope, created_at{ifSharded , shard_key})`,
		row:  `(from_base64(?), utc_timestamp(6){ifSharded , ?})`,
	},

	// DEFAULT recomputes the size, whether or not its column is generated.
	replaceEnvelope: `update {table} set envelope = from_base64($1), size = default where id = $2 and ` + MySQLStamp + ` = $3`,
}

var sqliteRepairs = repairStatements{
	asideNumbers:   `select id from {table} order by id limit $1`,
	asideSummaries: `select id, created_at, summary from {table} where id > $1 order by id limit $2`,

	insertAside: insertStatement{
		into: `{table} (id, summary, envelope, created_at)`,
		row:  `(?, ?, ?, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))`,
	},
	insertWaiting: insertStatement{into: `{table} (envelope)`, row: `(?)`},

	replaceEnvelope: `update {table} set envelope = $1 where id = $2 and ` + SQLiteStamp + ` = $3`,
}
