-- One row for each name. Transactions that change its events take turns on this row. All times are microseconds since 1970.
create table if not exists {schema}idempotency_parked_name (
	name          text collate "C" primary key,
	revision      bigint not null, -- grows with each turn
	events        bigint not null default 0,
	bytes         bigint not null default 0,
	served_at     bigint not null default 0,
	full_at       bigint not null default 0
);

-- One row for each parked event. The events of a key form a line, in which all but the first have the state "behind".
create table if not exists {schema}idempotency_parked (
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

{unlessIndex idempotency_parked_line}create index if not exists idempotency_parked_line on {schema}idempotency_parked (line, place){end};
{unlessIndex idempotency_parked_event}create index if not exists idempotency_parked_event on {schema}idempotency_parked (event_hash){end};
{unlessIndex idempotency_parked_due}create index if not exists idempotency_parked_due on {schema}idempotency_parked (name, state, due_at){end};
{unlessIndex idempotency_parked_group}create index if not exists idempotency_parked_group on {schema}idempotency_parked (name, state, error_group, due_at){end};

-- Each claim calls this function. The table may be empty for months and then fill with one key, and both statistics would make
-- the planner read all of it. Some tools end a statement at each line that ends with a semicolon.
do $$ begin execute format('create or replace function %s(text, text) returns boolean language plpgsql stable
		set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as %L',
	'{schema}idempotency_parked_gate',
	format('begin return exists (select from %1$s.idempotency_parked where line = $1)
			or exists (select from %1$s.idempotency_parked where event_hash = $2 and length(line) > 0); end',
		(select relnamespace::regnamespace from pg_class where oid = '{schema}idempotency_parked'::regclass))); end $$;

grant execute on function {schema}idempotency_parked_gate(text, text) to public;

-- Roles that may store produced messages may park events, and roles that may read them may read parked events.
do $$ declare who text; what text; begin
	for who, what in
		select case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end,
			case a.privilege_type when 'SELECT' then 'select' else 'select, insert, update, delete' end
		from pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
		where c.oid = '{schema}idempotency_produced_message'::regclass and a.privilege_type in ('SELECT', 'INSERT')
	loop execute format('grant %s on %s, %s to %s', what, '{schema}idempotency_parked', '{schema}idempotency_parked_name', who); end loop; end $$;
