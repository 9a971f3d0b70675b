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
