package outboxes

// repairStatements holds the SQL for corrections and set-aside messages. Its parameters are written
// as question marks where a statement has several rows.
type repairStatements struct {
	// asideNumbers returns the first $1 numbers in a table of set-aside messages.
	asideNumbers string

	// asideSummaries returns the number, time and summary of the first $2 messages after number $1.
	asideSummaries string

	// insertAside is followed by rows that take a number and a summary, and have an {envelope}.
	insertAside insertStatement

	// insertWaiting is followed by rows that have an {envelope}.
	insertWaiting insertStatement

	// updateEnvelopes takes the arguments of [Tables.bindMessages], and a WHEN clause for each
	// message in {cases}. It must leave the stamps alone, or a forwarder with ordering keys would
	// take the messages for new ones, and put them behind the others.
	updateEnvelopes string

	// newEnvelope is the expression for an envelope that's passed as an argument.
	newEnvelope string

	// splicedEnvelope is a format for the expression that computes a [splice]. Its operands are the
	// stored envelope, a position and a length, and its arguments are the bytes before and after.
	splicedEnvelope string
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
		row:  `(?, ?, {envelope}, clock_timestamp())`,
	},
	insertWaiting: insertStatement{
		into: `{table} (payload, uuid, metadata, transaction_id)`,
		row:  `({envelope}, gen_random_uuid(), json_build_object(), pg_current_xact_id())`,
	},

	updateEnvelopes: `update {table} set payload = case "offset" {cases} end where ` + isListedOnPostgreSQL(`"offset"`, PostgreSQLStamp),

	newEnvelope:     `?::{payloadType}`,
	splicedEnvelope: `?::bytea || substr(%s, %d, %d) || ?::bytea`,
}

// MySQL gets envelopes in base64, as it does from the outbox. In hex, one that fit into
// max_allowed_packet there might not fit here.
var mySQLRepairs = repairStatements{
	asideNumbers:   selectWithLockTimeout + `id from {table} order by id limit $1`,
	asideSummaries: selectWithLockTimeout + `id, concat(created_at), summary from {table} where id > $1 order by id limit $2`,

	insertAside: insertStatement{
		into: `{table} (id, summary, envelope, created_at{ifSharded , shard_key})`,
		row:  `(?, ?, {envelope}, utc_timestamp(6){ifSharded , ?})`,
	},
	insertWaiting: insertStatement{
		into: `{table} (envelope, created_at{ifSharded , shard_key})`,
		row:  `({envelope}, utc_timestamp(6){ifSharded , ?})`,
	},

	// DEFAULT recomputes the size, whether or not its column is generated.
	updateEnvelopes: `update {table} force index (primary) set envelope = case id {cases} end, size = default
		where id in ({numbers}) and (id, ` + MySQLStamp + `) in ({pairs})`,

	newEnvelope:     `from_base64(?)`,
	splicedEnvelope: `concat(from_base64(?), substr(%s, %d, %d), from_base64(?))`,
}

var sqliteRepairs = repairStatements{
	asideNumbers:   `select id from {table} order by id limit $1`,
	asideSummaries: `select id, created_at, summary from {table} where id > $1 order by id limit $2`,

	insertAside: insertStatement{
		into: `{table} (id, summary, envelope, created_at)`,
		row:  `(?, ?, {envelope}, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))`,
	},
	insertWaiting: insertStatement{into: `{table} (envelope)`, row: `({envelope})`},

	updateEnvelopes: `update {table} set envelope = case id {cases} end
		where id in ({numbers}) and (id, ` + SQLiteStamp + `) in (values {pairs})`,

	newEnvelope:     `?`,
	splicedEnvelope: `cast(? || substr(cast(%s as blob), %d, %d) || ? as blob)`,
}
