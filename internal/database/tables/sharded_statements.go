package tables

import "strings"

// shardKeyMark stands for the shard key of the event ID, which is the second argument.
const shardKeyMark = "{shardKey}"

// plainID is an event ID without its shard key.
const plainID = `left(event_id, length(event_id) - length(substring_index(event_id, '@', -1)) - 1)`

// withShardKey adds the shard key to MySQL's statements about one event, so that vtgate sends them to one shard.
func (s Statements) withShardKey(in func(text string) string) Statements {
	route := strings.NewReplacer(
		"(subscriber_id, event_id,", "(shard_key, subscriber_id, event_id,",
		"values ($1,", "values ({shardKey}, $1,",
		"where subscriber_id", "where shard_key = {shardKey} and subscriber_id",
		"where c.subscriber_id", "and p.shard_key = c.shard_key where c.shard_key = {shardKey} and c.subscriber_id",
	)
	for _, text := range []*string{&s.Claim, &s.proof, &s.Record, &s.forgetClaim, &s.forgetProduced, &s.saveFailure, &s.forgetFailure} {
		*text = route.Replace(*text)
	}
	s.Produce = in(`insert into {schema}idempotency_produced_message (shard_key, subscriber_id, event_id, position, uuid, metadata, payload)
		select shard_key, $1, $2, $3, $4, $5, $6 from {schema}idempotency_claim
		where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
		on duplicate key update uuid = values(uuid), metadata = values(metadata), payload = values(payload)`)

	// Each shard commits by itself, so one that is down does not keep the messages of the others.
	s.deleteProduced = strings.Replace(s.deleteProduced, "delete ", "delete /*vt+ MULTI_SHARD_AUTOCOMMIT */ ", 1)
	s.failed = strings.Replace(s.failed, "$1 in ('',", "$1 in ('', "+plainID+",", 1)
	// vtgate sorts the rows of all shards again, so each part must return the column that it is sorted by.
	s.exampleAnswer = strings.ReplaceAll(s.exampleAnswer, "select answer, ", "select call_key, answer, ")
	return s
}

// These queries are simple enough for vtgate to combine the answers of all shards.
const (
	shardedSubscribers = `select distinct subscriber_id from {schema}idempotency_claim order by subscriber_id`
	// The letter A follows the character @.
	shardedEventIDs = `select event_id from {schema}idempotency_claim
		where subscriber_id = $1 and (event_id = $2 or event_id > concat($2, '@') and event_id < concat($2, 'A') and ` + plainID + ` = $2)
		order by event_id limit 100`
	shardedExcessFailures = `select f.subscriber_id, f.event_id, f.outcome <> 'conflict' and c.event_id is not null from {schema}idempotency_failure f
		left join {schema}idempotency_claim c on c.shard_key = f.shard_key and c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
		where f.subscriber_id = $1 and f.event_id <> $2 order by f.failed_at desc limit 1000 offset 999`
)
