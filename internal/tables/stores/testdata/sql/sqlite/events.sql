-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- claims.Statements.Claim
insert into main.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key) values ($1, $2, $3, $4, $5)
	on conflict (subscriber_id, event_id) do nothing returning claimed_at, false;

-- claims.Statements.ClaimOthers
insert into main.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values ($1, $2, $3, $4, $5, $6)
	on conflict (subscriber_id, event_id) do nothing;

-- claims.Statements.records
select c.event_id, c.claimed_at, c.topic, cast(c.fingerprint as blob), cast(c.ordering_key as blob),
	exists (select 1 from main.idempotency_produced_message p where p.subscriber_id = c.subscriber_id and p.event_id = c.event_id), 0
	from json_each($1) cross join main.idempotency_claim c
	where c.subscriber_id = json_extract(value, '$[0]') and c.event_id = json_extract(value, '$[1]');

-- claims.Statements.Record
select c.claimed_at, c.topic, cast(c.fingerprint as blob), cast(c.ordering_key as blob), p.uuid, cast(p.metadata as blob), cast(p.payload as blob), 0
	from main.idempotency_claim c
	left join main.idempotency_produced_message p on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
	where c.subscriber_id = $1 and c.event_id = $2 order by p.position;

-- claims.Statements.Produce
insert into main.idempotency_produced_message (subscriber_id, event_id, position, uuid, metadata, payload)
	select $1, $2, cast($3 as integer) + p.n, p.uuid, p.metadata, p.payload
	from (select 1 as n, $4 as uuid, cast($5 as blob) as metadata, cast($6 as blob) as payload) p, main.idempotency_claim
	where subscriber_id = $1 and event_id = $2 and claimed_at = $7;

-- claims.Statements.deleteProduced
delete from main.idempotency_produced_message where (subscriber_id, event_id) in (
	select json_extract(value, '$[0]'), json_extract(value, '$[1]') from json_each($1));

-- audit.Statements.insertChanges
insert into main.idempotency_change (changed_at, event_id, id, subscriber_id, changed_by, action, position, ordering_key) values;

-- audit.Statements.changeValues
(strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), ?, ?, ?, ?, ?, ?, ?);

-- audit.Statements.findChanges
select subscriber_id, event_id, position, changed_by, action, changed_at from main.idempotency_change
	where (event_id = $1)
	order by changed_at desc limit $2;

-- audit.Statements.listChanges
select subscriber_id, event_id, position, changed_by, action, changed_at from main.idempotency_change
	where subscriber_id = $1 and changed_at >= $2
	and action <> 'outbox-failure' order by changed_at desc limit $3;

-- audit.Statements.listFinalFailures
select subscriber_id, event_id, position, changed_by, action, changed_at from main.idempotency_change
	where subscriber_id = $1 and changed_at >= $2
	and action = 'final-failure' order by changed_at desc limit $3;

-- audit.Statements.findFinalFailures
select subscriber_id, event_id, position, changed_by, action, changed_at from main.idempotency_change
	where action = 'final-failure' and event_id in;

-- audit.Statements.anyOldChange
select count(*) from (select id from main.idempotency_change where subscriber_id = $1 and changed_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') order by changed_at limit 1) oldest limit 1;

-- audit.Statements.purgeChanges
delete from main.idempotency_change where (event_id, id) in (select event_id, id from main.idempotency_change where subscriber_id = $1 and changed_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') limit 5000);

-- audit.Statements.findNotes
select changed_by, changed_at from main.idempotency_change
	where event_id = $1 order by id limit 10000;

-- ledger.Statements.beginCall
insert into main.idempotency_call as c (name, key, request, holder, held_until, subscriber_id, event_id, ordering_key)
	values ($1, $2, $3, $4, strftime('%Y-%m-%dT%H:%M:%fZ', 'now', $5 || ' seconds'), $6, $7, $8)
	on conflict (name, key) do update set holder = excluded.holder, held_until = excluded.held_until, attempts = c.attempts + 1
	where c.answer is null and c.request = excluded.request and c.begun_at > strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$9 || ' seconds')
	and (c.held_until <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now') or c.holder in (excluded.holder, 'released'));

-- ledger.Statements.answerCall
insert into main.idempotency_call as c (name, key, request, holder, held_until, answer, subscriber_id, event_id, ordering_key)
	values ($1, $2, $3, $4, strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), $5, $6, $7, $8)
	on conflict (name, key) do update set answer = coalesce(c.answer, excluded.answer) returning answer;

-- ledger.Statements.callNotExecuted
delete from main.idempotency_call where name = $1 and key = $2 and holder = $3 and attempts = 1 and answer is null;

-- ledger.Statements.releaseCall
update main.idempotency_call set holder = 'released' where name = $1 and key = $2 and holder = $3;

-- ledger.Statements.readCall
select name, key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), cast(ordering_key as blob),
	begun_at, attempts, answer is null and held_until > strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
	from main.idempotency_call where name = $1 and key = $2;

-- ledger.Statements.exampleAnswer
select answer from (
	select * from (select answer, begun_at from main.idempotency_call where name = $1 and key < $2 and answer is not null order by key desc limit 100)
	union all
	select * from (select answer, begun_at from main.idempotency_call where name = $1 and key > $2 and answer is not null order by key limit 100)
	) order by begun_at desc limit 1;

-- ledger.Statements.openCalls
select name, key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), cast(ordering_key as blob),
	begun_at, attempts, answer is null and held_until > strftime('%Y-%m-%dT%H:%M:%fZ', 'now')
	from main.idempotency_call
	where answer is null and $1 in ('', name) and begun_at <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') order by begun_at limit $3;

-- ledger.Statements.answerCallByHand
update main.idempotency_call set answer = $1, held_until = strftime('%Y-%m-%dT%H:%M:%fZ', 'now') where name = $2 and key = $3;

-- ledger.Statements.forgetCall
delete from main.idempotency_call
	where name = $1 and key = $2 and answer is null and held_until <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now');

-- ledger.Statements.callPage
select key, answer is not null and begun_at < $1 and held_until < $1
	from main.idempotency_call where name = $2 and key > $3 order by key limit $4;

-- ledger.Statements.purgePage
delete from main.idempotency_call
	where answer is not null and begun_at < $1 and held_until < $1 and name = $2 and key > $3 and key <= $4;

-- ledger.Statements.now
select strftime('%Y-%m-%dT%H:%M:%fZ', 'now');

-- failurelog.Statements.saveFailure
insert into main.idempotency_failure as f (subscriber_id, event_id, topic, outcome, error, ordering_key)
	values ($1, $2, $3, $4, $5, $6)
	on conflict (subscriber_id, event_id) do update
	set topic = excluded.topic, outcome = excluded.outcome, error = excluded.error, ordering_key = excluded.ordering_key,
	failed_at = excluded.failed_at, times = f.times + 1;

-- failurelog.Statements.failed
select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, cast(f.ordering_key as blob), f.failed_at, f.times
	from main.idempotency_failure f
	where $1 in ('', f.event_id) and (f.outcome = 'conflict' or not exists (
	select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	)) order by f.failed_at desc limit $2;

-- failurelog.Statements.forgetFailure
delete from main.idempotency_failure where subscriber_id = $1 and event_id = $2;

-- failurelog.Statements.deleteListed
delete from main.idempotency_failure where subscriber_id = $1
	and event_id in (select json_extract(value, '$[0]') from json_each($2)) returning event_id, cast(ordering_key as blob);

-- failurelog.Statements.deleteSettled
delete from main.idempotency_failure where subscriber_id = $1
	and event_id in (select json_extract(value, '$[0]') from json_each($2)) and outcome <> 'conflict';

-- failurelog.Statements.purgeFailures
delete from main.idempotency_failure where subscriber_id = $1 and failed_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds');

-- queries.Statements.forgetProduced
delete from main.idempotency_produced_message where subscriber_id = $1 and event_id = $2;

-- queries.Statements.forgetClaim
delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2;

-- queries.Statements.forgetUnchanged
delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2 and claimed_at = $3;

-- queries.Statements.unpublished
select subscriber_id, event_id, topic, claimed_at, messages from (
	select p.subscriber_id, p.event_id, count(*) as messages,
	(select c.topic from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
	(select c.claimed_at from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
	from main.idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
	) event where claimed_at <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') order by claimed_at limit $3;

-- queries.Statements.stats
with recursive subscriber (id) as (
	select min(subscriber_id) from main.idempotency_claim
	union all
	select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	), unpublished as (
	select p.subscriber_id, count(distinct p.event_id) as events,
	min((select c.claimed_at from main.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
	from main.idempotency_produced_message p group by p.subscriber_id
	)
	select s.id,
	(select count(*) from (select 1 from main.idempotency_claim c where c.subscriber_id = s.id limit 10000) few),
	(select min(c.claimed_at) from main.idempotency_claim c where c.subscriber_id = s.id),
	(select max(c.claimed_at) from main.idempotency_claim c where c.subscriber_id = s.id),
	coalesce(u.events, 0), u.oldest
	from subscriber s left join unpublished u on u.subscriber_id = s.id where s.id is not null order by s.id;

-- queries.Statements.oldest
select max(claimed_at) from (
	select claimed_at from main.idempotency_claim
	where subscriber_id = $1 and claimed_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') and claimed_at > $3
	order by claimed_at limit 1000
	) batch;

-- queries.Statements.purge
delete from main.idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and not exists (select 1 from main.idempotency_produced_message p
	where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id);

-- queries.Statements.forgetBatch
delete from main.idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and topic not like $4 and not exists (select 1 from main.idempotency_produced_message p
	where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id);

-- queries.Statements.countBatch
select count(*), count(case when exists (select 1 from main.idempotency_produced_message p
	where p.subscriber_id = idempotency_claim.subscriber_id and p.event_id = idempotency_claim.event_id) then 1 end) from main.idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 and topic not like $4;

-- queries.Statements.subscribersOf
with recursive subscriber (id) as (
	select min(subscriber_id) from main.idempotency_claim
	union all
	select (select min(c.subscriber_id) from main.idempotency_claim c where c.subscriber_id > s.id) from subscriber s where s.id is not null
	)
	select s.id from subscriber s where exists (select 1 from main.idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1);

-- queries.Statements.parts
with part as materialized (
	select part.first, part.last,
	(select c.claimed_at from main.idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last
	order by c.claimed_at limit 1 offset 29) as early,
	(select c.claimed_at from main.idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last
	order by c.claimed_at desc limit 1 offset 29) as late
	from (select json_extract(value, '$[0]') as first, json_extract(value, '$[1]') as last from json_each($2)) part
	)
	select case when early < late then 60 else (select count(*) from (
	select 1 from main.idempotency_claim c where c.subscriber_id = $1 and c.claimed_at >= part.first and c.claimed_at < part.last limit 60
	) few) end, early, late
	from part order by first;

-- queries.Statements.countUpTo
select count(*) from (select 1 from main.idempotency_claim where subscriber_id = $1 and claimed_at > $2 and claimed_at <= $3 limit $4) few;

-- queries.Statements.lastProcessed
select claimed_at from main.idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1;

-- queries.Statements.detachCalls
update main.idempotency_call set subscriber_id = null, event_id = null, ordering_key = null where rowid in (
	select rowid from main.idempotency_call where subscriber_id = $1 and begun_at < strftime('%Y-%m-%dT%H:%M:%fZ', 'now', -$2 || ' seconds') and answer is not null
	order by begun_at limit 1000
	);

-- queries.Statements.countCalls
select count(*) from (select 1 from main.idempotency_call limit 1000) few;

-- queries.Statements.callEstimate
with recursive probe (i) as (select 0 union all select i + 1 from probe where i < 999),
	bounds (low, high) as (select (select min(rowid) from main.idempotency_call), (select max(rowid) from main.idempotency_call)),
	ids (low, span) as materialized (select low, high - low + 1 from bounds)
	select sum(span * exists (
	select 1 from main.idempotency_call where rowid = low + (i * span + i * i * 2654435761 % span) / 1000
	)) / 1000 from ids, probe;

-- queries.Statements.replays
select subscriber_id, position, changed_at from main.idempotency_change where changed_at > $1
	and (action in ('forget', 'forget-since') or action = 'resume' and position <> '');

-- queries.Statements.name
select file from pragma_database_list where name = 'main';

-- polls.Statements.pauses
select subscriber_id, event_id, topic, cast(fingerprint as blob), claimed_at
	from main.idempotency_claim where subscriber_id glob '(paused) *';

-- pauses.Statements.insert
insert into main.idempotency_claim (subscriber_id, event_id, topic) values ($1, $2, '')
	on conflict (subscriber_id, event_id) do nothing;

-- pauses.Statements.remove
delete from main.idempotency_claim where subscriber_id = $1 and event_id = $2;

-- pauses.Statements.list
select subscriber_id, claimed_at from main.idempotency_claim
	where subscriber_id >= $1 and event_id = $2 and subscriber_id < $3;

-- pauses.Statements.triggers
select name, 1 from main.sqlite_master where type = 'trigger' and tbl_name = 'idempotency_claim';

-- Insert
pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim;

-- Check
release idempotency_claim; savepoint idempotency_claim;

-- Commit
commit;

-- IsGone
begin;

-- Rollback
rollback;

-- SaveFailure
select f.subscriber_id, f.event_id, (f.outcome <> 'conflict' and (
	select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null) from (
	select subscriber_id, event_id, outcome from main.idempotency_failure
	where subscriber_id = $1 and event_id <> $2 order by failed_at desc limit 1000 offset 999
	) f where (select count(*) from main.idempotency_failure where subscriber_id = $1) > 1000;

-- Failed
select f.subscriber_id, f.event_id, (f.outcome <> 'conflict' and (
	select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null) from main.idempotency_failure f where $1 in ('', f.event_id) and (f.outcome <> 'conflict' and (
	select 1 from main.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null) order by 1, 2;

-- HasAny
select topic from main.idempotency_claim where subscriber_id = $1 order by claimed_at desc limit 1;

-- NextSubscriber
select subscriber_id from main.idempotency_claim where subscriber_id > $1 order by subscriber_id limit 1;

-- RecentTopics
select topic from main.idempotency_claim where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20;
