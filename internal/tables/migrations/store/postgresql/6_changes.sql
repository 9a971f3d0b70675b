-- What people have changed with the operator page or the command, with one row for each event.
create table if not exists {schema}idempotency_change (
	event_id      text collate "C" not null, -- or NAME/KEY of a call
	id            text collate "C" not null, -- random
	subscriber_id text collate "C" not null, -- empty for calls and outboxes
	changed_at    timestamptz not null,
	changed_by    text not null,
	action        text not null,
	position      text not null, -- at the broker or in an outbox, empty if unknown
	primary key (event_id, id)
);

{unlessIndex idempotency_change_age}create index if not exists idempotency_change_age on {schema}idempotency_change (subscriber_id, changed_at){end};

-- Roles get the privileges that they have on the claims. Some tools end a statement at each line that ends with a semicolon.
do $$ declare who text; what text; begin
	for who, what in
		select case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end, a.privilege_type
		from pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
		where c.oid = '{schema}idempotency_claim'::regclass and a.privilege_type in ('SELECT', 'INSERT', 'DELETE')
	loop execute format('grant %s on %s to %s', what, '{schema}idempotency_change', who); end loop; end $$;
