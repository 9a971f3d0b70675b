-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- claims.Statements.Claim
start transaction read write;
	savepoint idempotency_claim;
	insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values ({shardKey}, $1, $2, $3, $4, $5, cast(19700101 as datetime(6)) + interval last_insert_id(
	4 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@transaction_isolation <> 'REPEATABLE-READ')
	) div 4 microsecond);

-- claims.Statements.PrepareSession
set session wait_timeout = 1800;

-- claims.Statements.ClaimOthers
insert into `shop`.idempotency_claim (subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at) values $1;

-- claims.Statements.records
select c.event_id, concat(c.claimed_at), c.topic, c.fingerprint, c.ordering_key, (
	select 1 from `shop`.idempotency_produced_message p force index (primary)
	where p.subscriber_id = c.subscriber_id and p.event_id = c.event_id limit 1
	) is not null, 0
	from (select null as subscriber, null as event union all $1) list
	straight_join `shop`.idempotency_claim c force index (primary) where c.subscriber_id = subscriber and c.event_id = event limit 1000000;

-- claims.Statements.proof
select concat(claimed_at) from `shop`.idempotency_claim where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 limit 1 for update nowait;

-- claims.Statements.Record
rollback;
set autocommit = 1, workload = 'olap';
	select concat(c.claimed_at), c.topic, c.fingerprint, c.ordering_key, p.uuid, p.metadata, p.payload, 0
	from `shop`.idempotency_claim c
	left join `shop`.idempotency_produced_message p force index (primary) on p.subscriber_id = c.subscriber_id and p.event_id = c.event_id
	and p.shard_key = c.shard_key where c.shard_key = {shardKey} and c.subscriber_id = $1 and c.event_id = $2 limit 1000000;

-- claims.Statements.Produce
insert into `shop`.idempotency_produced_message (shard_key, subscriber_id, event_id, position, uuid, metadata, payload)
	select shard_key, $1, $2, $3, $4, $5, $6 from `shop`.idempotency_claim
	where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 and claimed_at = cast($7 as datetime(6))
	on duplicate key update uuid = values(uuid), metadata = values(metadata), payload = values(payload);

-- claims.Statements.deleteProduced
delete /*vt+ MULTI_SHARD_AUTOCOMMIT */ `shop`.idempotency_produced_message
	from (select null as subscriber, null as event union all $1) published
	straight_join `shop`.idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event;

-- audit.Statements.insertChanges
insert into `shop`.idempotency_change (shard_key, changed_at, event_id, id, subscriber_id, changed_by, action, position, ordering_key) values;

-- audit.Statements.changeValues
('0', utc_timestamp(6), ?, ?, ?, ?, ?, ?, ?);

-- audit.Statements.findChanges
select subscriber_id, event_id, position, changed_by, action, concat(changed_at) from `shop`.idempotency_change
	where shard_key = '0' and (event_id = $1 or event_id > concat($1, '@') and event_id < concat($1, 'A') and left(event_id, length(event_id) - length(substring_index(event_id, '@', -1)) - 1) = $1)
	order by changed_at desc limit $2;

-- audit.Statements.listChanges
select subscriber_id, event_id, position, changed_by, action, concat(changed_at) from `shop`.idempotency_change
	where shard_key = '0' and subscriber_id = $1 and changed_at >= cast($2 as datetime(6))
	and action <> 'outbox-failure' order by changed_at desc limit $3;

-- audit.Statements.listFinalFailures
select subscriber_id, event_id, position, changed_by, action, concat(changed_at) from `shop`.idempotency_change
	where shard_key = '0' and subscriber_id = $1 and changed_at >= cast($2 as datetime(6))
	and action = 'final-failure' order by changed_at desc limit $3;

-- audit.Statements.findFinalFailures
select subscriber_id, event_id, position, changed_by, action, concat(changed_at) from `shop`.idempotency_change
	where shard_key = '0' and action = 'final-failure' and event_id in;

-- audit.Statements.claimTime
select concat(claimed_at) from `shop`.idempotency_claim
	where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 limit 1;

-- audit.Statements.insertNotBefore
insert into `shop`.idempotency_change (shard_key, changed_at, event_id, id, subscriber_id, changed_by, action, position, ordering_key) values ('0', greatest(utc_timestamp(6), cast($8 as datetime(6))), $1, $2, $3, $4, $5, $6, $7);

-- audit.Statements.anyOldChange
select count(*) from (select id from `shop`.idempotency_change where subscriber_id = $1 and changed_at < utc_timestamp(6) - interval $2 second order by changed_at limit 1) oldest limit 1;

-- audit.Statements.purgeChanges
delete from `shop`.idempotency_change where subscriber_id = $1 and changed_at < utc_timestamp(6) - interval $2 second limit 5000;

-- audit.Statements.findNotes
select changed_by, concat(changed_at) from `shop`.idempotency_change
	where shard_key = '0' and event_id = $1 order by id limit 10000;

-- ledger.Statements.beginCall
update `shop`.idempotency_call set holder = $4, held_until = utc_timestamp(6) + interval $5 second, attempts = attempts + 1
	where name = $1 and call_key = $2 and answer is null and request = $3 and begun_at > utc_timestamp(6) - interval $9 second
	and (held_until <= utc_timestamp(6) or holder in ($4, 'released'));

-- ledger.Statements.beginCall
insert into `shop`.idempotency_call (name, call_key, request, holder, begun_at, held_until, subscriber_id, event_id, ordering_key)
	values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6) + interval $5 second, $6, $7, $8);

-- ledger.Statements.answerCall
insert into `shop`.idempotency_call (name, call_key, request, holder, begun_at, held_until, answer, subscriber_id, event_id, ordering_key)
	values ($1, $2, $3, $4, utc_timestamp(6), utc_timestamp(6), $5, $6, $7, $8) on duplicate key update answer = coalesce(answer, $5);
	select answer from `shop`.idempotency_call where name = $1 and call_key = $2;

-- ledger.Statements.callNotExecuted
delete from `shop`.idempotency_call where name = $1 and call_key = $2 and holder = $3 and attempts = 1 and answer is null;

-- ledger.Statements.releaseCall
update `shop`.idempotency_call set holder = 'released' where name = $1 and call_key = $2 and holder = $3;

-- ledger.Statements.readCall
select name, call_key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), ordering_key,
	concat(begun_at), attempts, answer is null and held_until > utc_timestamp(6)
	from `shop`.idempotency_call where name = $1 and call_key = $2;

-- ledger.Statements.exampleAnswer
select answer from (
	(select call_key, answer, begun_at from `shop`.idempotency_call force index (primary)
	where name = $1 and call_key < $2 and answer is not null order by call_key desc limit 100)
	union all
	(select call_key, answer, begun_at from `shop`.idempotency_call force index (primary)
	where name = $1 and call_key > $2 and answer is not null order by call_key limit 100)
	) near order by begun_at desc limit 1;

-- ledger.Statements.openCalls
select name, call_key, request, answer, coalesce(subscriber_id, ''), coalesce(event_id, ''), ordering_key,
	concat(begun_at), attempts, answer is null and held_until > utc_timestamp(6)
	from `shop`.idempotency_call
	where answer is null and $1 in ('', name) and begun_at <= utc_timestamp(6) - interval $2 second order by begun_at limit $3;

-- ledger.Statements.answerCallByHand
update `shop`.idempotency_call set answer = $1, held_until = utc_timestamp(6) where name = $2 and call_key = $3;

-- ledger.Statements.forgetCall
delete from `shop`.idempotency_call
	where name = $1 and call_key = $2 and answer is null and held_until <= utc_timestamp(6);

-- ledger.Statements.callPage
select call_key, if(answer is null, false, begun_at < cast($1 as datetime(6)) and held_until < cast($1 as datetime(6)))
	from `shop`.idempotency_call force index (primary) where name = $2 and call_key > $3 order by call_key limit $4;

-- ledger.Statements.purgePage
delete from `shop`.idempotency_call
	where if(answer is null, false, begun_at < cast($1 as datetime(6)) and held_until < cast($1 as datetime(6))) and name = $2 and call_key > $3 and call_key <= $4;

-- ledger.Statements.now
select concat(utc_timestamp(6));

-- failurelog.Statements.saveFailure
insert into `shop`.idempotency_failure (shard_key, subscriber_id, event_id, topic, outcome, error, ordering_key, failed_at)
	values ({shardKey}, $1, $2, $3, $4, $5, $6, utc_timestamp(6))
	on duplicate key update topic = $3, outcome = $4, error = $5, ordering_key = $6, failed_at = utc_timestamp(6), times = times + 1;

-- failurelog.Statements.failed
select f.subscriber_id, f.event_id, f.topic, f.outcome, f.error, f.ordering_key, concat(f.failed_at), f.times
	from `shop`.idempotency_failure f
	where $1 in ('', left(event_id, length(event_id) - length(substring_index(event_id, '@', -1)) - 1), f.event_id) and (f.outcome = 'conflict' or not exists (
	select 1 from `shop`.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	)) order by f.failed_at desc limit $2;

-- failurelog.Statements.forgetFailure
delete from `shop`.idempotency_failure where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2;

-- failurelog.Statements.deleteListed
delete /*+ SET_VAR(sql_safe_updates = 0) */ from `shop`.idempotency_failure where subscriber_id = $1 and event_id in $2;

-- failurelog.Statements.lockListed
select event_id, ordering_key from `shop`.idempotency_failure where subscriber_id = $1 and event_id in $2 limit 1000000 for update;

-- failurelog.Statements.deleteSettled
delete /*+ SET_VAR(sql_safe_updates = 0) */ from `shop`.idempotency_failure where subscriber_id = $1 and event_id in $2 and outcome <> 'conflict';

-- failurelog.Statements.purgeFailures
delete from `shop`.idempotency_failure where subscriber_id = $1 and failed_at < utc_timestamp(6) - interval $2 second;

-- queries.Statements.forgetProduced
delete from `shop`.idempotency_produced_message where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 limit 1000000;

-- queries.Statements.forgetClaim
delete from `shop`.idempotency_claim where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2;

-- queries.Statements.forgetUnchanged
delete from `shop`.idempotency_claim
	where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2 and claimed_at = cast($3 as datetime(6));

-- queries.Statements.unpublished
select subscriber_id, event_id, topic, concat(claimed_at), messages from (
	select p.subscriber_id, p.event_id, count(*) as messages,
	(select c.topic from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as topic,
	(select c.claimed_at from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) as claimed_at
	from `shop`.idempotency_produced_message p where $1 in ('', p.subscriber_id) group by p.subscriber_id, p.event_id
	) event where claimed_at <= utc_timestamp(6) - interval $2 second order by claimed_at limit $3;

-- queries.Statements.stats
with subscriber (id, oldest, newest) as (
	select subscriber_id, min(claimed_at), max(claimed_at) from `shop`.idempotency_claim force index (idempotency_claim_age) group by subscriber_id
	), unpublished as (
	select p.subscriber_id, count(distinct p.event_id) as events,
	min((select c.claimed_at from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id)) as oldest
	from `shop`.idempotency_produced_message p group by p.subscriber_id
	)
	select s.id, 0, concat(s.oldest), concat(s.newest), coalesce(u.events, 0), concat(u.oldest)
	from subscriber s left join unpublished u on u.subscriber_id = s.id order by s.id;

-- queries.Statements.allClaims
select 1 from `shop`.idempotency_claim;

-- queries.Statements.claimRange
select 1 from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(6))
	and claimed_at < cast($3 as datetime(6)) + interval 1 microsecond;

-- queries.Statements.countRange
select $4, count(*) from (select 1 from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(6))
	and claimed_at < cast($3 as datetime(6)) + interval 1 microsecond limit 1000) few;

-- queries.Statements.timeSample
select $4, timestampdiff(microsecond, cast($2 as datetime(6)), (
	select claimed_at from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(6))
	and claimed_at < cast($3 as datetime(6)) + interval 1 microsecond order by claimed_at limit 1 offset 70
	));

-- queries.Statements.oldest
select concat(max(claimed_at)) from (
	select claimed_at from `shop`.idempotency_claim
	where subscriber_id = $1 and claimed_at < utc_timestamp(6) - interval $2 second and claimed_at > cast($3 as datetime(6))
	order by claimed_at limit 1000
	) batch;

-- queries.Statements.purge
delete `shop`.idempotency_claim from (
	select event_id as event from `shop`.idempotency_claim c force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6))
	limit 1000000 for update skip locked
	) batch straight_join `shop`.idempotency_claim force index (primary)
	where subscriber_id = $1 and event_id = event and (
	select 1 from `shop`.idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = event limit 1
	) is null;

-- queries.Statements.forgetBatch
delete `shop`.idempotency_claim from (
	select event_id as event from `shop`.idempotency_claim c force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) and topic not like $4
	limit 1000000 for update skip locked
	) batch straight_join `shop`.idempotency_claim force index (primary)
	where subscriber_id = $1 and event_id = event and (
	select 1 from `shop`.idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = event limit 1
	) is null;

-- queries.Statements.countBatch
select count(*), count((
	select 1 from `shop`.idempotency_produced_message p force index (primary) where p.subscriber_id = $1 and p.event_id = c.event_id limit 1
	)) from `shop`.idempotency_claim c force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) and topic not like $4;

-- queries.Statements.subscribersOf
with subscriber (id) as (select distinct subscriber_id from `shop`.idempotency_claim)
	select s.id from subscriber s where exists (select 1 from `shop`.idempotency_claim c where c.subscriber_id = s.id and c.event_id = $1);

-- queries.Statements.parts
select $2 as first,
	(select count(*) from (select 1 from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3)) limit 60) few) as claims,
	(select claimed_at from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3)) order by claimed_at limit 1 offset 29) as early,
	(select claimed_at from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at >= cast($2 as datetime(3)) and claimed_at < cast($3 as datetime(3)) order by claimed_at desc limit 1 offset 29) as late;

-- queries.Statements.countUpTo
select count(*) from (select 1 from `shop`.idempotency_claim c force index (idempotency_claim_age)
	where subscriber_id = $1 and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) limit $4) few;

-- queries.Statements.lastProcessed
select concat(claimed_at) from `shop`.idempotency_claim force index (idempotency_claim_age)
	where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 1;

-- queries.Statements.detachCalls
update `shop`.idempotency_call force index (idempotency_call_age) set subscriber_id = null, event_id = null, ordering_key = null
	where subscriber_id = $1 and begun_at < utc_timestamp(6) - interval $2 second and answer is not null order by begun_at limit 1000;

-- queries.Statements.countCalls
select count(*) from (select 1 from `shop`.idempotency_call limit 1000) few;

-- queries.Statements.callEstimate
select 1 from `shop`.idempotency_call;

-- queries.Statements.replays
select subscriber_id, position, concat(changed_at) from `shop`.idempotency_change where shard_key = '0' and changed_at > $1
	and (action in ('forget', 'forget-since') or action = 'resume' and position <> '');

-- polls.Statements.pauses
rollback;
	select subscriber_id, event_id, topic, fingerprint, concat(claimed_at)
	from `shop`.idempotency_claim force index (primary)
	where shard_key = {shardKey} and subscriber_id like $1 and event_id = $2 limit 1000000;

-- pauses.Statements.insert
insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, claimed_at)
	values ({shardKey}, $1, $2, '', utc_timestamp(6));

-- pauses.Statements.remove
delete from `shop`.idempotency_claim where shard_key = {shardKey} and subscriber_id = $1 and event_id = $2;

-- pauses.Statements.list
select subscriber_id, concat(claimed_at) from `shop`.idempotency_claim force index (primary)
	where shard_key = {shardKey} and subscriber_id >= $1 and event_id = $2 and subscriber_id < $3 limit 1000000;

-- pauses.Statements.triggers
select trigger_name, 1 from information_schema.triggers
	where event_object_schema = convert($1 using utf8mb4) and event_object_table = 'idempotency_claim' limit 1000000;

-- Insert
set autocommit = 0, transaction_mode = 'single';
start transaction read write;
	savepoint idempotency_claim;
	insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values (_binary'7', _binary'shipping', _binary'1@7', _binary'', null, null, cast(19700101 as datetime(6)) + interval last_insert_id(
	4 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@transaction_isolation <> 'REPEATABLE-READ')
	) div 4 microsecond);

-- Insert
rollback;
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';
set session transaction isolation level Repeatable Read;
set autocommit = 0, transaction_mode = 'single';
start transaction read write;
	savepoint idempotency_claim;
	insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values (_binary'7', _binary'shipping', _binary'1@7', _binary'', null, null, cast(19700101 as datetime(6)) + interval last_insert_id(
	4 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@transaction_isolation <> 'REPEATABLE-READ')
	) div 4 microsecond);

-- Insert with a level
set session transaction isolation level serializable;
set autocommit = 0, transaction_mode = 'single';
start transaction read write;
	savepoint idempotency_claim;
	insert into `shop`.idempotency_claim (shard_key, subscriber_id, event_id, topic, fingerprint, ordering_key, claimed_at)
	values (_binary'7', _binary'shipping', _binary'1@7', _binary'', null, null, cast(19700101 as datetime(6)) + interval last_insert_id(
	4 * (timestampdiff(microsecond, 19700101, utc_timestamp(6)) + timestampdiff(microsecond, now(6), sysdate(6))) + (@@transaction_isolation <> 'REPEATABLE-READ')
	) div 4 microsecond);

-- Check
release savepoint idempotency_claim;

-- Commit
commit;

-- Rollback
rollback;

-- DeleteProduced
select database();

-- DeleteProduced
use `shop[-]`;

-- DeleteProduced
/*M! set statement sql_safe_updates = 0 for */ delete /*vt+ MULTI_SHARD_AUTOCOMMIT */ `shop`.idempotency_produced_message
	from (select null as subscriber, null as event union all select _binary'shipping',_binary'1@7') published
	straight_join `shop`.idempotency_produced_message force index (primary) where subscriber_id = subscriber and event_id = event;

-- DeleteProduced
use `shop`;

-- SaveFailure
set transaction_mode = 'multi';
set session transaction isolation level read committed;
start transaction read write;

-- SaveFailure
insert into `shop`.idempotency_failure (shard_key, subscriber_id, event_id, topic, outcome, error, ordering_key, failed_at)
	values (_binary'7', _binary'shipping', _binary'1@7', _binary'', _binary'Outcome(0)', _binary'', null, utc_timestamp(6))
	on duplicate key update topic = _binary'', outcome = _binary'Outcome(0)', error = _binary'', ordering_key = null, failed_at = utc_timestamp(6), times = times + 1;

-- SaveFailure
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';
set session transaction isolation level Repeatable Read;

-- SaveFailure
set autocommit = 1, workload = 'olap';

-- SaveFailure
select f.subscriber_id, f.event_id, f.outcome <> 'conflict' and c.event_id is not null from `shop`.idempotency_failure f
	left join `shop`.idempotency_claim c on c.shard_key = f.shard_key and c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	where f.subscriber_id = _binary'shipping' and f.event_id <> _binary'idempotency: older failures' order by f.failed_at desc limit 1000 offset 999;

-- SaveFailure
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';

-- Failed
show vitess_shards;

-- Failed
use `shop/-80`;

-- Failed
select f.subscriber_id, f.event_id, (f.outcome <> 'conflict' and (
	select 1 from `shop`.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null) from `shop`.idempotency_failure f where _binary'' in ('', f.event_id) and (f.outcome <> 'conflict' and (
	select 1 from `shop`.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id
	) is not null) order by 1, 2;

-- Failed
/*M! set statement sql_safe_updates = 0 for */ delete /*+ SET_VAR(sql_safe_updates = 0) */ from `shop`.idempotency_failure where subscriber_id = _binary'shipping' and event_id in (_binary'1@7') and outcome <> 'conflict';

-- Find
select distinct subscriber_id from `shop`.idempotency_claim order by subscriber_id;

-- Find
select event_id from `shop`.idempotency_claim
	where subscriber_id = _binary'shipping' and (event_id = _binary'1' or event_id > concat(_binary'1', '@') and event_id < concat(_binary'1', 'A') and left(event_id, length(event_id) - length(substring_index(event_id, '@', -1)) - 1) = _binary'1')
	order by event_id limit 100;

-- HasAny
select topic from `shop`.idempotency_claim where subscriber_id = _binary'shipping' order by claimed_at desc limit 1;

-- NextSubscriber
select subscriber_id from `shop`.idempotency_claim where subscriber_id > _binary'billing' order by subscriber_id limit 1;

-- RecentTopics
select topic from `shop`.idempotency_claim force index (idempotency_claim_age) where subscriber_id = _binary'shipping' and topic not like _binary'(discarded) %' order by claimed_at desc limit 20;
