-- +goose Up

-- These are tables of github.com/watermill-idempotency/idempotency. Tables that exist keep their rows.
-- After an update of that library, run "idempotency write-migrations" again, with the same schema and outboxes.

-- +goose StatementBegin

-- New tables in an earlier schema of the search path would hide the claims, so old events would count as new.
do $$ begin
	if exists (select from pg_class where oid = to_regclass('idempotency_claim') and relnamespace::regnamespace::text <> quote_ident(current_schema())
		and (current_schema() = current_user and has_table_privilege(oid, 'insert') or strpos(col_description(oid, 1), '"' || current_schema() || '"') > 0))
	then raise 'idempotency_claim is in a later schema of the search path; replace this file by one that is written with IDEMPOTENCY_SCHEMA'; end if; end $$;

-- One row for each event that a subscriber has processed. It is inserted in the handler's transaction and never updated.
-- The "C" collation compares bytes, so an upgrade of the C library or ICU cannot reorder the index.
create table if not exists idempotency_claim (
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null,
	claimed_at    timestamptz not null default now(),
	topic         text not null,
	fingerprint   bytea,
	primary key (subscriber_id, event_id)
);

-- What the handler returned, until it is published.
create table if not exists idempotency_produced_message (
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null,
	position      integer not null,
	uuid          text not null,
	metadata      bytea not null, -- JSON, with base64 for entries that are not UTF-8
	payload       bytea not null,
	primary key (subscriber_id, event_id, position)
);



-- For Purge and Stats.
do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_claim'::regclass and i.relname = 'idempotency_claim_age')
	then create index if not exists idempotency_claim_age on idempotency_claim (subscriber_id, claimed_at); end if; end $$;

-- Of versions without numbers, whose Purge did not know subscribers.
drop index if exists idempotency_claim_claimed_at;

-- One row for each external call that idempotency.Call has made. It is committed before the call and keeps the answer.
create table if not exists idempotency_call (
	name       text collate "C" not null,
	key        text collate "C" not null,
	request    text not null, -- JSON
	answer     text,          -- JSON, null until it is known
	begun_at   timestamptz not null default now(),
	attempts   integer not null default 1,
	holder     text not null, -- the only one who may call until held_until
	held_until timestamptz not null,
	primary key (name, key)
);

do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_claim'::regclass and i.relname = 'idempotency_call_open')
	then create index if not exists idempotency_call_open on idempotency_call (begun_at) where answer is null; end if; end $$;

-- Why events were given up, for operators. Rows of events that are processed later no longer count.
create table if not exists idempotency_failure (
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null, -- empty for messages without one
	topic         text not null,
	outcome       text not null,
	error         text not null,
	failed_at     timestamptz not null default now(),
	times         integer not null default 1,
	primary key (subscriber_id, event_id)
);

-- Roles that may claim events may use the new table. Some tools end a statement at each line that ends with a semicolon.
do $$ declare claimant text; begin
	for claimant in
		select distinct case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end
		from pg_class c, aclexplode(c.relacl) a where c.oid = 'idempotency_claim'::regclass and a.privilege_type = 'INSERT'
	loop execute format('grant select, insert, update, delete on %s to %s', 'idempotency_failure', claimant); end loop; end $$;

-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists idempotency_change (
	event_id      text collate "C" not null, -- or NAME/KEY of a call
	id            text collate "C" not null, -- random
	subscriber_id text collate "C" not null, -- empty for calls and outboxes
	changed_at    timestamptz not null,
	changed_by    text not null,
	action        text not null,
	position      text not null, -- at the broker or in an outbox, empty if unknown
	primary key (event_id, id)
);

do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_claim'::regclass and i.relname = 'idempotency_change_age')
	then create index if not exists idempotency_change_age on idempotency_change (subscriber_id, changed_at); end if; end $$;

-- Roles get the privileges that they have on the claims. Some tools end a statement at each line that ends with a semicolon.
do $$ declare who text; what text; begin
	for who, what in
		select case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end, a.privilege_type
		from pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
		where c.oid = 'idempotency_claim'::regclass and a.privilege_type in ('SELECT', 'INSERT', 'DELETE')
	loop execute format('grant %s on %s to %s', what, 'idempotency_change', who); end loop; end $$;

comment on table idempotency_claim is 'watermill-idempotency, schema version 6';

-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists idempotency_parked_name (
	name          text collate "C" primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
);

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists idempotency_parked (
	id            bigint generated always as identity primary key,
	name          text collate "C" not null,
	line          text collate "C", -- hash of name and key, null if no event waits for this one
	place         bigint not null, -- the revision at which it was parked
	line_events   bigint not null default 0, -- totals of the line, in its first row
	line_bytes    bigint not null default 0,
	bytes         bigint not null,
	event_hash    text collate "C" not null, -- of name and event ID
	content_hash  text collate "C" not null, -- of subscriber ID and fingerprint, or else payload
	state         text collate "C" not null,
	error_group   text collate "C" not null,
	joined        bigint not null, -- the revision at which it joined the group
	attempts      bigint not null,
	failures      bigint not null, -- attempts that used up a retry
	despite_claim boolean not null,
	parked_at     bigint not null,
	failed_at     bigint not null,
	due_at        bigint not null,
	held_until    bigint not null default 0,
	leases        bigint not null default 0, -- since the last one that ended in order
	subscriber_id text collate "C" not null,
	event_id      text collate "C" not null, -- empty for messages without one
	error         bytea,
	fingerprint   bytea,
	topic         bytea,
	event_key     bytea,
	uuid          bytea,
	context       bytea,
	metadata      bytea, -- JSON, with base64 for entries that are not UTF-8
	payload       bytea
);

do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_parked'::regclass and i.relname = 'idempotency_parked_line')
	then create index if not exists idempotency_parked_line on idempotency_parked (line, place); end if; end $$;
do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_parked'::regclass and i.relname = 'idempotency_parked_event')
	then create index if not exists idempotency_parked_event on idempotency_parked (event_hash); end if; end $$;
do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_parked'::regclass and i.relname = 'idempotency_parked_due')
	then create index if not exists idempotency_parked_due on idempotency_parked (name, state, due_at); end if; end $$;
do $$ begin
	if not exists (select from pg_class i join pg_class t using (relnamespace) where t.oid = 'idempotency_parked'::regclass and i.relname = 'idempotency_parked_group')
	then create index if not exists idempotency_parked_group on idempotency_parked (name, state, error_group, due_at); end if; end $$;

-- Each claim calls this function. The table may be empty for months and then fill with one key, and both statistics would make
-- the planner read all of it. Some tools end a statement at each line that ends with a semicolon.
do $$ begin execute format('create or replace function %s(text, text) returns boolean language plpgsql stable
		set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as %L',
	'idempotency_parked_gate',
	format('begin return exists (select from %1$s.idempotency_parked where line = $1)
			or exists (select from %1$s.idempotency_parked where event_hash = $2 and length(line) > 0); end',
		(select relnamespace::regnamespace from pg_class where oid = 'idempotency_parked'::regclass))); end $$;

grant execute on function idempotency_parked_gate(text, text) to public;

-- Roles that may store produced messages may park events, and roles that may read them may read parked events.
do $$ declare who text; what text; begin
	for who, what in
		select case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end,
			case a.privilege_type when 'SELECT' then 'select' else 'select, insert, update, delete' end
		from pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
		where c.oid = 'idempotency_produced_message'::regclass and a.privilege_type in ('SELECT', 'INSERT')
	loop execute format('grant %s on %s, %s to %s', what, 'idempotency_parked', 'idempotency_parked_name', who); end loop; end $$;

-- +goose StatementEnd
