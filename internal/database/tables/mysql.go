package tables

import (
	"context"
	"database/sql"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// MySQL is the dialect of MySQL 8.0, of MariaDB 10.11 and of newer versions.
type MySQL struct {
	// isMulti says that the server takes several statements at once, which saves round trips.
	isMulti bool
	// maxLength bounds a statement, because the server closes the connection if it gets a longer one.
	maxLength int
}

// statements implements [Dialect]. A semicolon at the end of a line separates statements, see prepare. Times are UTC and returned as
// texts, because what drivers make of times depends on their options.
func (MySQL) statements(in func(text string) string) Statements {
	const inPart = `from {schema}idempotency_claim force index (idempotency_claim_age)
		where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3))`
	return Statements{
		// A handler may have left the session read-only. The savepoint ends with the transaction, so it marks the one that holds the
		// claim. The server returns an ID with each INSERT, which takes a third less time than a SELECT. This ID is twice the time of
		// the claim in microseconds, and odd if the session needs PrepareSession. A handler may have set the session's clock, which
		// SYSDATE ignores.
		Claim: in(`start transaction read write;
			savepoint idempotency_claim;
			insert into {schema}idempotency_claim (subscriber_id, event_id, topic, fingerprint, claimed_at)
			values ($1, $2, $3, $4, cast(19700101 as datetime(6)) + interval last_insert_id(
				2 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@wait_timeout > 1800)
			) div 2 microsecond)`),

		// By default, the server waits for 8 hours until it ends the transaction of a host that has vanished. RabbitMQ takes a message
		// back after half an hour.
		PrepareSession: "set session wait_timeout = 1800",

		// The index has the messages in their order. With ORDER BY, the server would write them to a temporary table first. The limit
		// overrides sql_select_limit, which a handler may have set.
		RecordEndsTx: true,
		Record: in(`rollback and no chain no release;
			select concat(c.claimed_at), c.topic, c.fingerprint, p.uuid, p.metadata, p.payload, 0
			from {schema}idempotency_claim c
			left join {schema}idempotency_produced_message p force index (primary) on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
			where c.subscriber_id = $1 and c.event_id = $2 limit 1000000`),

		// If the handler has ended the transaction, messages may be stored twice.
		Produce: in(`insert into {schema}idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
			select $1, $2, $3, p.uuid, p.metadata, p.payload
			from (select $4 as uuid, $5 as metadata, $6 as payload) p, {schema}idempotency_claim
			where subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
			on duplicate key update uuid = p.uuid, metadata = p.metadata, payload = p.payload`),
		produceSize: 1,

		// A DELETE waits for each locked row that it reads. With a list in WHERE, the server may read the whole table, even if an index
		// is forced. So a join looks each key up. The table has no alias, which would need a database in the pool's address.
		deleteProduced: in(`delete {schema}idempotency_produced_message
			from (select null as subscriber, null as event union all $1) published
			straight_join {schema}idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event`),
		forgetProduced: in(`delete {schema}idempotency_produced_message
			from {schema}idempotency_produced_message force index (primary) where subscriber_id = $1 and event_id = $2`),
		forgetClaim: in(`delete from {schema}idempotency_claim where subscriber_id = $1 and event_id = $2`),

		unpublished: in(`select subscriber_id, event_id, topic, concat(claimed_at), messages from (
				select p.subscriber_id, p.event_id, count(*) as messages,
					(select c.topic from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
					(select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
				from {schema}idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
			) event where claimed_at <= utc_timestamp(6) - interval $2 second order by claimed_at limit $3`),

		// GROUP BY jumps from one subscriber to the next in the index. For ORDER BY in a subquery, MySQL would sort all claims.
		stats: in(`with subscriber (id, oldest, newest) as (
				select subscriber_id, min(claimed_at), max(claimed_at) from {schema}idempotency_claim force index (idempotency_claim_age) group by subscriber_id
			), unpublished as (
				select p.subscriber_id, count(distinct p.event_id) as events,
					min((select c.claimed_at from {schema}idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
				from {schema}idempotency_produced_message p group by p.subscriber_id
			)
			select s.id,
				if((select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id limit 1 offset 9999) is null,
					(select count(*) from {schema}idempotency_claim c where c.subscriber_id = s.id), 10000),
				concat(s.oldest), concat(s.newest), coalesce(u.events, 0), concat(u.oldest)
			from subscriber s left join unpublished u on u.subscriber_id = s.id order by s.id`),
		statsLimit: 10_000,

		oldest: in(`select concat(max(claimed_at)) from (
				select claimed_at from {schema}idempotency_claim
				where subscriber_id = $1 and claimed_at < utc_timestamp(6) - interval $2 second and claimed_at > cast($3 as datetime(6))
				order by claimed_at limit 1000
			) batch`),
		// A range also locks the row behind its end, which may be the claim of a running handler. The limit keeps the server from
		// merging the batch into the DELETE. NOT EXISTS could become a join that reads all produced messages.
		purge: in(`delete {schema}idempotency_claim from (
				select event_id as event from {schema}idempotency_claim c force index (idempotency_claim_age)
				where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6))
				limit 1000000 for update skip locked
			) batch straight_join {schema}idempotency_claim force index (primary)
			where subscriber_id = $1 and event_id = event and (
				select 1 from {schema}idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = event limit 1
			) is null`),

		subscribersOf: in(`with subscriber (id) as (select distinct subscriber_id from {schema}idempotency_claim)
			select s.id from subscriber s where exists (select 1 from {schema}idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1)`),

		// This text counts one part, and [eachPart] repeats it. The server uses an index for a range only if its bounds are constants.
		parts: in(`select $2 as first,
			(select count(*) from (select 1 ` + inPart + ` limit 60) few) as claims,
			(select claimed_at ` + inPart + ` order by claimed_at limit 1 offset 29) as early,
			(select claimed_at ` + inPart + ` order by claimed_at desc limit 1 offset 29) as late`),

		beginCall: []string{
			in(`update {schema}idempotency_call set holder = $4, held_until = utc_timestamp(6) + interval $5 second, attempts = attempts + 1
				where name = $1 and call_key = $2 and answer is null and request = $3 and begun_at > utc_timestamp(6) - interval $6 second
					and (held_until <= utc_timestamp(6) or holder = $4)`),
			in(`insert into {schema}idempotency_call (name, call_key, request, holder, begun_at, held_until)
				values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6) + interval $5 second)`),
		},
		answerCall: in(`insert into {schema}idempotency_call (name, call_key, request, holder, begun_at, held_until, answer)
				values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6), $5) on duplicate key update answer = coalesce(answer, $5);
			select answer from {schema}idempotency_call where name = $1 and call_key = $2`),
		callNotExecuted: in(`delete from {schema}idempotency_call where name = $1 and call_key = $2 and holder = $3 and attempts = 1 and answer is null`),
		readCall: in(`select name, call_key, request, answer, concat(begun_at), attempts, answer is null and held_until > utc_timestamp(6)
			from {schema}idempotency_call where name = $1 and call_key = $2`),
		exampleAnswer: in(`select answer from (
				(select answer, begun_at from {schema}idempotency_call where name = $1 and call_key < $2 and answer is not null order by call_key desc limit 100)
				union all
				(select answer, begun_at from {schema}idempotency_call where name = $1 and call_key > $2 and answer is not null order by call_key limit 100)
			) near order by begun_at desc limit 1`),
		openCalls: in(`select name, call_key, request, answer, concat(begun_at), attempts, answer is null and held_until > utc_timestamp(6)
			from {schema}idempotency_call
			where answer is null and $1 in ('', name) and begun_at <= utc_timestamp(6) - interval $2 second order by begun_at limit $3`),
		// The server counts only rows that change. Setting the time makes the row count even if the answer is the same.
		answerCallByHand: in(`update {schema}idempotency_call set answer = $1, held_until = utc_timestamp(6) where name = $2 and call_key = $3`),
		forgetCall: in(`delete from {schema}idempotency_call
			where name = $1 and call_key = $2 and answer is null and held_until <= utc_timestamp(6)`),

		saveFailure: in(`insert into {schema}idempotency_failure (subscriber_id, event_id, topic, outcome, error, failed_at) values ($1, $2, $3, $4, $5, utc_timestamp(6))
			on duplicate key update topic = $3, outcome = $4, error = $5, failed_at = utc_timestamp(6), times = times + 1`),
		failed: in(`select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, concat(f.failed_at), f.times from {schema}idempotency_failure f
			where $1 in ('', f.event_id) and (f.outcome = 'conflict' or not exists (
				select 1 from {schema}idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
			)) order by f.failed_at desc limit $2`),
		forgetFailure: in(`delete from {schema}idempotency_failure where subscriber_id = $1 and event_id = $2`),
		purgeFailures: in(`delete from {schema}idempotency_failure where subscriber_id = $1 and failed_at < utc_timestamp(6) - interval $2 second`),
	}
}

// prepare implements [Dialect]. It writes the arguments into the text. A prepared statement would take another round trip, and convert
// texts to a character set that a handler may have changed.
func (d MySQL) prepare(ctx context.Context, conn *sql.Conn, text string, args []any) (string, []any, error) {
	// With sql_safe_updates, MariaDB refuses a DELETE that reads a list of keys. MySQL ignores this comment.
	if strings.HasPrefix(strings.TrimPrefix(text, "explain "), "delete ") {
		text = "/*M! set statement sql_safe_updates = 0 for */ " + text
	}
	text = bind(text, args...)
	if d.maxLength > 0 && len(text) > d.maxLength {
		return "", nil, errTooLong
	}
	if d.isMulti {
		return text, nil, nil
	}
	statements := strings.Split(text, ";\n")
	last := len(statements) - 1
	for _, statement := range statements[:last] {
		if _, err := conn.ExecContext(ctx, statement); err != nil {
			return "", nil, err
		}
	}
	return statements[last], nil, nil
}

// errTooLong is the message's fault. The error of the server would look like an outage.
var errTooLong = errors.New("a produced message is longer than max_allowed_packet of the server, where some bytes count twice; raise it")

// bind writes the arguments into the text.
func bind(text string, args ...any) string {
	literals := make([]string, 0, 2*len(args))
	// The replacer must try $10 before $1.
	for i, arg := range slices.Backward(args) {
		if list, ok := arg.(boundList); ok {
			return eachPart(text, args[0], list)
		}
		literals = append(literals, "$"+strconv.Itoa(i+1), literal(arg))
	}
	if strings.Contains(text, shardKeyMark) {
		shardKey, _ := ShardKeyOf(fmt.Sprint(args[1]))
		literals = append(literals, shardKeyMark, literal(shardKey))
	}
	return strings.NewReplacer(literals...).Replace(text)
}

// eachPart returns a query that executes the text for each pair of bounds. Times have no zone on this server.
func eachPart(text string, subscriberID any, list boundList) string {
	parts := make([]string, len(list))
	for i, bounds := range list {
		parts[i] = bind(text, subscriberID, strings.TrimSuffix(bounds[0], "Z"), strings.TrimSuffix(bounds[1], "Z"))
	}
	return "select claims, concat(early), concat(late) from (" + strings.Join(parts, " union all ") + ") parts order by first"
}

// literal writes simple texts as they are, which helps to read the server's logs. Both forms are the same bytes in all character
// sets and SQL modes that a handler may leave behind.
func literal(arg any) string {
	switch arg := arg.(type) {
	case nil:
		return "null"
	case []byte:
		return literal(string(arg))
	case string:
		if strings.ContainsFunc(arg, func(r rune) bool { return r < ' ' || r > '~' || r == '\'' || r == '\\' }) {
			return "x'" + hex.EncodeToString([]byte(arg)) + "'"
		}
		return "_binary'" + arg + "'"
	case keyList:
		// The result is a table for a FROM clause.
		rows := make([]string, len(arg))
		for i, key := range arg {
			rows[i] = "select " + literal(key[0]) + "," + literal(key[1])
		}
		return strings.Join(rows, " union all ")
	}
	return fmt.Sprint(arg)
}
