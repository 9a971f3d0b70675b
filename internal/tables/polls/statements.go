package polls

import (
	"encoding/json"

	"github.com/watermill-idempotency/idempotency"
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Statements holds the SQL for one dialect.
type Statements struct {
	// pauses lists the claims that pause handlers. It takes the result of [pausesArgs].
	pauses string
}

// pausesArgs returns the arguments with which [Statements.pauses] finds at least the given keys.
// MySQL and SQLite read all pauses, which are neighbors in the primary key. MySQL derives the shard
// key from the event ID, and SQLite only uses an index for a constant pattern.
func pausesArgs(d tables.Dialect, keys []idempotency.Key) ([]any, error) {
	subscriberIDs := make([]string, len(keys))
	for i, key := range keys {
		subscriberIDs[i] = key.SubscriberID
	}

	encoded, err := json.Marshal(subscriberIDs)
	if err != nil {
		return nil, err
	}
	return tables.Choose(d, []any{string(encoded), pause.EventID}, []any{pause.Prefix + "%", pause.EventID}, nil), nil
}

func placeholders(d tables.Dialect) tables.Placeholders {
	if _, isVitess := d.(tables.Vitess); isVitess {
		return tables.Placeholders{"rollback": "rollback"}
	}
	return tables.Placeholders{"rollback": "rollback and no chain no release"}
}

// postgreSQLStatements looks up each key, because LIKE can't use the index under row-level security
// or with most collations. The LIMIT keeps the planner from merging the lookups into one scan.
func postgreSQLStatements(fill tables.Filler) Statements {
	return Statements{
		pauses: fill(`select subscriber_id, event_id, topic, encode(fingerprint, 'base64'), to_json(claimed_at)
			from json_array_elements_text($1::text::json) watched (id), lateral (
				select subscriber_id, event_id, topic, fingerprint, claimed_at from {schema}idempotency_claim
				where subscriber_id = watched.id and event_id = $2 limit 1) claim`),
	}
}

// mySQLStatements also serves Vitess. The rollback ends any snapshot that the session still has,
// which would hide a new pause.
func mySQLStatements(fill tables.Filler) Statements {
	return Statements{
		pauses: fill(`{rollback};
			select subscriber_id, event_id, topic, fingerprint, concat(claimed_at)
			from {schema}idempotency_claim force index (primary)
			where {onShard}subscriber_id like $1 and event_id = $2 limit 1000000`, "onShard"),
	}
}

// sqliteStatements uses GLOB, because LIKE ignores case and therefore can't use the index.
func sqliteStatements(tables.Filler) Statements {
	return Statements{
		pauses: `select subscriber_id, event_id, topic, cast(fingerprint as blob), claimed_at
			from main.idempotency_claim where subscriber_id glob '` + pause.Prefix + `*'`,
	}
}
