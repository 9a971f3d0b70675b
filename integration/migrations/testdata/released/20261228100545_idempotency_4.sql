-- +goose Up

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

comment on table idempotency_claim is 'watermill-idempotency, schema version 4';
