-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- migrations.aside.PostgreSQL
-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table if not exists idempotency_outbox_aside (
	id         bigint primary key, -- the message's number in the outbox
	created_at timestamptz not null,
	summary    bytea not null, -- JSON
	envelope   bytea not null  -- JSON
);

-- Each role gets the privileges that it has on the outbox. Its schema's name may contain dollar signs.
do $grants$ declare who text; what text; aside text := 'idempotency_outbox_aside'; begin
	for who, what in
	select case a.grantee when 0 then 'public' else quote_ident(pg_get_userbyid(a.grantee)) end, a.privilege_type
	from pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
	where c.oid = to_regclass(regexp_replace(aside, '_aside$', '')) and a.privilege_type in ('SELECT', 'INSERT', 'DELETE')
	loop execute format('grant %s on %s to %s', what, aside, who); end loop; end $grants$;

-- migrations.aside.MySQL
-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table if not exists idempotency_outbox_aside (
	id         bigint primary key,   -- the message's number in the outbox
	created_at datetime(6) not null, -- UTC
	summary    longblob not null,    -- JSON
	envelope   longblob not null     -- JSON
) engine = InnoDB, row_format = dynamic;

-- migrations.aside.Sharded
-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table idempotency_outbox_aside (
	id         bigint primary key, -- the message's number in the outbox
	shard_key  varbinary(255) not null,
	created_at datetime(6) not null,
	summary    longblob not null,
	envelope   longblob not null
) engine = InnoDB, row_format = dynamic;

-- migrations.aside.SQLite
-- Operators set messages aside here until they resend or discard them. Nothing forwards this table.
create table if not exists idempotency_outbox_aside (
	id         integer primary key, -- the message's number in the outbox
	created_at text not null,       -- UTC
	summary    blob not null,       -- JSON
	envelope   blob not null        -- JSON
);
