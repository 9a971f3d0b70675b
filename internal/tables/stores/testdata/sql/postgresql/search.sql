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

-- Calls
begin read only, isolation level read committed; set local enable_sort = off; set local jit = off; set local statement_timeout = 0;

-- Calls
commit;
