package polls

import (
	"github.com/watermill-idempotency/idempotency/internal/core/pause"
	"github.com/watermill-idempotency/idempotency/internal/tables"
)

// Statements holds the SQL for one dialect.
type Statements struct {
	// pauses lists the claims whose subscriber ID starts with [pause.Prefix], which are neighbors
	// in the primary key. It takes the result of [pausesArgs].
	pauses string
}

// pausesArgs returns the arguments for [Statements.pauses]. MySQL derives the shard key from the
// event ID. The other databases take none, since they only use an index for a constant pattern.
func pausesArgs(d tables.Dialect) []any {
	return tables.Choose(d, nil, []any{pause.Prefix + "%", pause.EventID}, nil)
}

func placeholders(d tables.Dialect) tables.Placeholders {
	if _, isVitess := d.(tables.Vitess); isVitess {
		return tables.Placeholders{"rollback": "rollback"}
	}
	return tables.Placeholders{"rollback": "rollback and no chain no release"}
}

func postgreSQLStatements(fill tables.Filler) Statements {
	return Statements{
		pauses: fill(`select subscriber_id, event_id, topic, encode(fingerprint, 'base64'), to_json(claimed_at)
			from {schema}idempotency_claim where subscriber_id like '` + pause.Prefix + `%'`),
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
