-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- Migrate
select version();

-- Migrate
select sqlite_version();

-- Migrate
select 1 from main.idempotency_outbox_lease limit 1;

-- Migrate
pragma main.synchronous = full; pragma query_only = off; begin immediate; savepoint idempotency_claim;

-- Migrate
-- Operators discard a message by its ID. Without autoincrement, a later message could get the same one.
create table if not exists main.idempotency_outbox (
	id         integer primary key autoincrement,
	created_at text not null default (strftime('%Y-%m-%dT%H:%M:%fZ', 'now')),
	envelope   blob not null -- JSON
);

-- This table has one row while an instance forwards, or after it has crashed.
create table if not exists main.idempotency_outbox_lease (
	holder     integer primary key, -- the first message of the batch, or a negative number for an instance with ordering keys
	held_until text not null
);

-- Migrate
commit;

-- Migrate
select count(*) from main.idempotency_outbox_aside where id = 0 limit 1;

-- Migrate
select max(version) from main.idempotency_outbox_aside_version;

-- New
select file from pragma_database_list where name = 'main';

-- New
select max(version) from main.idempotency_outbox_version;

-- New
begin;

-- New
select id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), envelope from main.idempotency_outbox where id in (0) order by id;

-- New
delete from main.idempotency_outbox where id = 0;

-- New
rollback;

-- New
select changed_by from main.idempotency_change where event_id = $1 and id = 'owner' limit 1;

-- insert
insert into main.idempotency_outbox (envelope) values (?), (?);

-- first
select min(id) from main.idempotency_outbox;

-- last
select coalesce(max(id), 0) from main.idempotency_outbox;

-- list
select id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), length(envelope) from main.idempotency_outbox where id > ? and id <= ? order by id limit ?;

-- load
select id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), envelope from main.idempotency_outbox where id in (1,2) order by id;

-- take
select max(held_until > strftime('%Y-%m-%dT%H:%M:%fZ', 'now', 0 || ' seconds')) from main.idempotency_outbox_lease where holder <> ?;

-- take
delete from main.idempotency_outbox_lease;

-- take
insert into main.idempotency_outbox_lease (holder, held_until) values (?, strftime('%Y-%m-%dT%H:%M:%fZ', 'now', ? || ' seconds'));

-- take
select id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0), envelope from main.idempotency_outbox where id in (1) order by id;

-- setLease
update main.idempotency_outbox_lease set held_until = strftime('%Y-%m-%dT%H:%M:%fZ', 'now', ? || ' seconds') where holder = ?;

-- release
delete from main.idempotency_outbox_lease where holder = ?;

-- delete
delete from main.idempotency_outbox where id in (1,2) and (id, coalesce(cast(round(julianday(created_at) * 86400000) as integer), 0)) in (values (1,10),(2,20));

-- backlog
select count(*), coalesce((julianday('now') - julianday(min(created_at))) * 86400, 0) from main.idempotency_outbox;

-- delayed.insert
insert into main.idempotency_outbox_delayed (due_at, envelope) values (?, ?), (?, ?);

-- delayed.list
select id, length(envelope), cast(round((julianday(due_at) - julianday('1970-01-01')) * 86400000) as integer) * 1000, cast(round((julianday('now') - julianday('1970-01-01')) * 86400000) as integer) * 1000
	from main.idempotency_outbox_delayed where due_at <= strftime('%Y-%m-%dT%H:%M:%fZ', 'now', ? || ' seconds') order by due_at, id limit ?;

-- delayed.move
insert into main.idempotency_outbox (envelope) select envelope from main.idempotency_outbox_delayed where id in (2,1) order by due_at, id;

-- delayed.move
delete from main.idempotency_outbox_delayed where id in (2,1);

-- delayed.move
select last_insert_rowid() - ? + 1, last_insert_rowid();
