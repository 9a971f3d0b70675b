-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- search.Statements.subscribers
with recursive subscriber (id) as (
	select min(subscriber_id) from main.idempotency_claim
	union all
	select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	)
	select s.id, (select max(c.claimed_at) from main.idempotency_claim c where c.subscriber_id = s.id) from subscriber s where s.id is not null;

-- search.Statements.callNames
with recursive names (name) as (
	select min(name) from main.idempotency_call
	union all
	select (select min(c.name) from main.idempotency_call c where c.name > n.name) from names n where n.name is not null
	)
	select n.name, (select max(c.key) from main.idempotency_call c where c.name = n.name) from names n where n.name is not null;

-- search.Statements.claimBound
select claimed_at from main.idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3;

-- search.Statements.callBound
select key from main.idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3;

-- search.Statements.claimMatches
select event_id, claimed_at, (select t.topic from main.idempotency_claim t where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
	from main.idempotency_claim c indexed by idempotency_claim_age
	where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and instr(cast(event_id as blob), $4) > 0;

-- search.Statements.callMatches
select key, begun_at, answer is not null from main.idempotency_call
	where name = $1 and key > $2 and key <= $3 and instr(cast(key as blob), $4) > 0;

-- search.Statements.changeSubscribers
with recursive subscriber (id) as (
	select min(subscriber_id) from main.idempotency_change
	union all
	select (select min(c.subscriber_id) from main.idempotency_change c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	)
	select s.id, (select max(c.changed_at) from main.idempotency_change c where c.subscriber_id = s.id) from subscriber s where s.id is not null;

-- search.Statements.changeBound
select changed_at from main.idempotency_change where subscriber_id = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3;

-- search.Statements.changeMatches
select event_id, changed_at from main.idempotency_change indexed by idempotency_change_age
	where subscriber_id = $1 and changed_at > $2 and changed_at <= $3 and instr(cast(event_id as blob), $4) > 0 and substr(event_id, 1, 13) <> 'idempotency: ';

-- search.Statements.newestTopics
select topic from main.idempotency_claim indexed by idempotency_claim_age
	where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20;

-- search.HistoryStatements.nthClaim
select claimed_at
	from main.idempotency_claim indexed by idempotency_claim_history where ordering_key = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3;

-- search.HistoryStatements.nthCall
select begun_at
	from main.idempotency_call indexed by idempotency_call_history where ordering_key = $1 and begun_at < $2 and answer is not null order by begun_at desc limit 1 offset $3;

-- search.HistoryStatements.nthChange
select changed_at
	from main.idempotency_change indexed by idempotency_change_history where ordering_key = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3;

-- search.HistoryStatements.claims
select subscriber_id, event_id, topic, claimed_at
	from main.idempotency_claim indexed by idempotency_claim_history where ordering_key = $1 and claimed_at >= $2 and claimed_at < $3 order by claimed_at;

-- search.HistoryStatements.calls
select name, key, subscriber_id, event_id, begun_at, answer is not null, answer is null and held_until > strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
	from main.idempotency_call indexed by idempotency_call_history where ordering_key = $1 and begun_at >= $2 and begun_at < $3 and answer is not null order by begun_at;

-- search.HistoryStatements.changes
select subscriber_id, event_id, position, changed_by, action, changed_at
	from main.idempotency_change indexed by idempotency_change_history where ordering_key = $1 and changed_at >= $2 and changed_at < $3 order by changed_at;

-- search.HistoryStatements.failures
select subscriber_id, event_id, topic, error, failed_at, times from main.idempotency_failure f
	where ordering_key = $1 and (outcome = 'conflict' or (select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id) is null) order by failed_at limit $2;

-- search.HistoryStatements.openCalls
select name, key, subscriber_id, event_id, begun_at, answer is not null, answer is null and held_until > strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
	from main.idempotency_call indexed by idempotency_call_open where answer is null and ordering_key = $1 order by begun_at limit $2;

-- search.HistoryStatements.unpublished
select subscriber_id, event_id,
	(select c.topic from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id),
	(select c.claimed_at from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id), messages
	from (select subscriber_id, event_id, count(*) as messages from main.idempotency_produced_message group by subscriber_id, event_id) p
	where (select c.ordering_key from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) = $1 limit $2;
