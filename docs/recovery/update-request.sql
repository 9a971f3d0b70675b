-- Replaces the request that Call.Once saved for a call, and keeps the old row in undone.call
-- (../guides/reprocess.md, step 11, and ../guides/replay.md).
--
--   name     the name of the call
--   key      the operation key
--   request  the new request, as JSON

\set ON_ERROR_STOP on
\ir include/settings.sql

begin;
create schema if not exists undone;
create table if not exists undone.call (like idempotency_call);
insert into undone.call select * from idempotency_call where name = :'name' and key = :'key';

\set QUIET off
update idempotency_call set request = :'request'::json::text where name = :'name' and key = :'key';
\set QUIET on
commit;
