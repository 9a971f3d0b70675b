-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- search.Statements.subscribers
with recursive subscriber (id) as (
	select min(subscriber_id) from shop.idempotency_claim
	union all
	select (select min(c.subscriber_id) from shop.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	)
	select s.id, to_json((select c.claimed_at from shop.idempotency_claim c where c.subscriber_id = s.id order by c.claimed_at desc limit 1))
	from subscriber s where s.id is not null;

-- search.Statements.callNames
with recursive names (name) as (
	select min(name) from shop.idempotency_call
	union all
	select (select min(c.name) from shop.idempotency_call c where c.name > n.name) from names n where n.name is not null
	)
	select n.name, (select c.key from shop.idempotency_call c where c.name = n.name order by c.key desc limit 1) from names n where n.name is not null;

-- search.Statements.claimBound
select to_json(claimed_at) from (
	select claimed_at from shop.idempotency_claim where subscriber_id = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3
	) bound;

-- search.Statements.callBound
select key from shop.idempotency_call where name = $1 and key < $2 order by key desc limit 1 offset $3;

-- search.Statements.claimMatches
select event_id, to_json(claimed_at), topic from shop.idempotency_claim
	where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and position($4::bytea in textsend(event_id)) > 0 order by claimed_at desc;

-- search.Statements.callMatches
select key, to_json(begun_at), answer is not null from shop.idempotency_call
	where name = $1 and key > $2 and key <= $3 and position($4::bytea in textsend(key)) > 0 order by key desc;

-- search.Statements.changeSubscribers
with recursive subscriber (id) as (
	select min(subscriber_id) from shop.idempotency_change
	union all
	select (select min(c.subscriber_id) from shop.idempotency_change c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	)
	select s.id, to_json((select c.changed_at from shop.idempotency_change c where c.subscriber_id = s.id order by c.changed_at desc limit 1))
	from subscriber s where s.id is not null;

-- search.Statements.changeBound
select to_json(changed_at) from (
	select changed_at from shop.idempotency_change where subscriber_id = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3
	) bound;

-- search.Statements.changeMatches
select event_id, to_json(changed_at) from shop.idempotency_change
	where subscriber_id = $1 and changed_at > $2 and changed_at <= $3 and position($4::bytea in textsend(event_id)) > 0
	and substr(event_id, 1, 13) <> 'idempotency: ' order by changed_at desc;

-- search.Statements.newestTopics
select topic from shop.idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20;

-- search.HistoryStatements.nthClaim
select to_json(claimed_at)
	from shop.idempotency_claim  where ordering_key = $1 and claimed_at < $2 order by claimed_at desc limit 1 offset $3;

-- search.HistoryStatements.nthCall
select to_json(begun_at)
	from shop.idempotency_call  where ordering_key = $1 and begun_at < $2 and answer is not null order by begun_at desc limit 1 offset $3;

-- search.HistoryStatements.nthChange
select to_json(changed_at)
	from shop.idempotency_change  where ordering_key = $1 and changed_at < $2 order by changed_at desc limit 1 offset $3;

-- search.HistoryStatements.claims
select subscriber_id, event_id, topic, to_json(claimed_at)
	from shop.idempotency_claim  where ordering_key = $1 and claimed_at >= $2 and claimed_at < $3 order by claimed_at;

-- search.HistoryStatements.calls
select name, key, subscriber_id, event_id, to_json(begun_at), answer is not null, answer is null and held_until > now()
	from shop.idempotency_call  where ordering_key = $1 and begun_at >= $2 and begun_at < $3 and answer is not null order by begun_at;

-- search.HistoryStatements.changes
select subscriber_id, event_id, position, changed_by, action, to_json(changed_at)
	from shop.idempotency_change  where ordering_key = $1 and changed_at >= $2 and changed_at < $3 order by changed_at;

-- search.HistoryStatements.failures
select subscriber_id, event_id, topic, error, to_json(failed_at), times from shop.idempotency_failure f
	where ordering_key = $1 and (outcome = 'conflict' or (select 1 from shop.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id) is null) order by failed_at limit $2;

-- search.HistoryStatements.openCalls
select name, key, subscriber_id, event_id, to_json(begun_at), answer is not null, answer is null and held_until > now()
	from shop.idempotency_call  where answer is null and ordering_key || ''::bytea = $1 order by begun_at limit $2;

-- search.HistoryStatements.unpublished
select subscriber_id, event_id,
	(select c.topic from shop.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id),
	(select to_json(c.claimed_at) from shop.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id), messages
	from (select subscriber_id, event_id, count(*) as messages from shop.idempotency_produced_message group by subscriber_id, event_id) p
	where (select c.ordering_key from shop.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) = $1 limit $2;

-- Calls
begin read only, isolation level read committed; set local enable_sort = off; set local jit = off; set local statement_timeout = 0;

-- Calls
commit;
