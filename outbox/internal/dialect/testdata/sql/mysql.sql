-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Migrate
select version();

-- Migrate
select database();

-- Migrate
select @@max_allowed_packet - 2 from `shop`.idempotency_outbox_lease;

-- Migrate
select @@transaction_mode, @@workload, @@enable_system_settings;

-- Migrate
select 1 from `shop`.idempotency_outbox_lease limit 1;

-- Migrate
set session lock_wait_timeout = 1 /*M! , max_statement_time = 0 */;

-- Migrate
create table if not exists `shop`.idempotency_outbox (
	id         bigint auto_increment primary key,
	created_at datetime(6) not null, -- UTC
	envelope   longblob not null,    -- JSON
	size       integer as (length(envelope)) stored
) engine = InnoDB, row_format = dynamic;

-- Migrate
-- The lease has a row of its own. Locks on messages would wait for handlers that have not committed yet.
create table if not exists `shop`.idempotency_outbox_lease (
	id         integer primary key,
	message_id bigint not null, -- the first one of the batch
	held_until datetime(6) not null
) engine = InnoDB;

-- Migrate
insert ignore into `shop`.idempotency_outbox_lease (id, message_id, held_until) values (1, 0, utc_timestamp(6));

-- Migrate
select count(*) from `shop`.idempotency_outbox_aside where id = 0 limit 1;

-- Migrate
select table_comment from information_schema.tables where table_schema = ? and table_name = ? limit 1;

-- Migrate
show columns from `shop`.idempotency_outbox like 'size';

-- Migrate
select count(*), coalesce(sum(size), 0) from (select size from `shop`.idempotency_outbox limit 1001) m;

-- Migrate
alter table `shop`.idempotency_outbox modify size integer default (length(envelope));

-- New
do 1; do 1;

-- New
select @@hostname, @@port, @@server_id limit 1;

-- New
insert into `shop`.idempotency_outbox (created_at, envelope) values (utc_timestamp(6), from_base64('...'));

-- New
select held_until <= utc_timestamp(6) from `shop`.idempotency_outbox_lease for update;

-- New
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), size from `shop`.idempotency_outbox where id > 0 and id <= 9223372036854775807 order by id limit 100;

-- New
update `shop`.idempotency_outbox_lease set message_id = 1, held_until = utc_timestamp(6) + interval 10 second where id = 1;

-- New
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope from `shop`.idempotency_outbox where id in (1) order by id limit 1;

-- New
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 0 second where id = 1 and message_id = 0;

-- New
delete from `shop`.idempotency_outbox where id = 0;

-- New
set @idempotency_lock_wait = @@lock_wait_timeout, @idempotency_wait = @@wait_timeout, @idempotency_safe = @@sql_safe_updates,
	lock_wait_timeout = 5, wait_timeout = 10, sql_safe_updates = 0, timestamp = default;
set transaction isolation level read committed;
start transaction;

-- New
select 1 from information_schema.tables
	where table_schema = convert(_binary'shop' using utf8mb4) and table_name = 'idempotency_claim' limit 1;

-- New
/*M! set statement lock_wait_timeout = 1 for */ select /*+ SET_VAR(lock_wait_timeout = 1) */ changed_by from idempotency_change where event_id = _binary'idempotency: owner of shop.idempotency_outbox' and id = 'owner' limit 1;

-- New
commit and no chain no release;
set lock_wait_timeout = @idempotency_lock_wait, wait_timeout = @idempotency_wait, sql_safe_updates = @idempotency_safe;

-- first
select min(id) from `shop`.idempotency_outbox;

-- peek
select min(id), @@autocommit, @@read_only from `shop`.idempotency_outbox limit 1;

-- last
select max(id) from `shop`.idempotency_outbox;

-- list
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), size from `shop`.idempotency_outbox where id > 1 and id <= 2 order by id limit 3;

-- load
select id, coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0), envelope from `shop`.idempotency_outbox where id in (1,2) order by id limit 2;

-- setLease
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 10 second where id = 1 and message_id = 1;

-- hold
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 10 second, message_id = 9
	where id = 1 and (message_id = 9 or utc_timestamp(6) >= held_until);

-- hold
select message_id = 9 from `shop`.idempotency_outbox_lease where id = 1;

-- release
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 0 second where id = 1 and message_id = 9;

-- delete
delete `shop`.idempotency_outbox from (select 1 as id, 10 as stamp union all select 2 as id, 20 as stamp) published straight_join `shop`.idempotency_outbox force index (primary) on `shop`.idempotency_outbox.id = published.id and coalesce(timestampdiff(microsecond, '2000-01-01', created_at), 0) = stamp;

-- delete
update `shop`.idempotency_outbox_lease set held_until = utc_timestamp(6) + interval 0 second where id = 1 and message_id = 1;

-- backlog
select count(*), coalesce(timestampdiff(second, min(created_at), utc_timestamp(6)), 0) from `shop`.idempotency_outbox;

-- delayed.insert
insert into `shop`.idempotency_outbox_delayed (due_at, envelope) values (timestamp '0001-01-01 00:00:00.5' + interval round(timestampdiff(microsecond, '2000-01-01 00:00:00.000000', utc_timestamp(6)) / 1e6) second, from_base64('...')), (timestamp '0001-01-01 00:00:00.5' + interval round(timestampdiff(microsecond, '2000-01-01 00:00:00.000000', utc_timestamp(6)) / 1e6) second, from_base64('...'));

-- delayed.lock
select id from `shop`.idempotency_outbox_lease limit 1 for update;

-- delayed.list
select id, length(envelope),
	timestampdiff(microsecond, '1970-01-01', due_at), timestampdiff(microsecond, '1970-01-01', utc_timestamp(6))
	from `shop`.idempotency_outbox_delayed force index (due) where due_at <= utc_timestamp(6) + interval 1 second order by due_at, id limit 3;

-- delayed.peek
select case when min(due_at) <= utc_timestamp(6) + interval 1 second then 1 end, @@autocommit, @@read_only from `shop`.idempotency_outbox_delayed limit 1;

-- delayed.move
insert into `shop`.idempotency_outbox (created_at, envelope) select utc_timestamp(6), envelope from (select 2 as id, 0 as place union all select 1 as id, 1 as place) batch straight_join `shop`.idempotency_outbox_delayed force index (primary) where `shop`.idempotency_outbox_delayed.id = batch.id order by batch.place;

-- delayed.move
delete `shop`.idempotency_outbox_delayed from (select 2 as id, 0 as place union all select 1 as id, 1 as place) batch straight_join `shop`.idempotency_outbox_delayed force index (primary) where `shop`.idempotency_outbox_delayed.id = batch.id;

-- delayed.move
select last_insert_id(), max(id) from `shop`.idempotency_outbox limit 1;

-- rollback
rollback and no chain no release;

-- rollback
set lock_wait_timeout = @idempotency_lock_wait, wait_timeout = @idempotency_wait, sql_safe_updates = @idempotency_safe;
