-- Restores the claims and rows of the undone events that haven't run again, in one transaction
-- (README.md, "Put undone events back").
--
--   handler  the subscriber ID of the handler
--   tables   the same list that you gave the undo
--   extra    a file of your own SQL to run before the rows move back, or "none"

\set ON_ERROR_STOP on
\ir include/settings.sql
call undone.require_value('handler', :'handler');

begin;
create temporary table chosen on commit drop as select * from undone.missing where subscriber_id = :'handler';

-- An event counts as missing until it has a later claim, hence the extra microsecond.
delete from idempotency_claim
  where (subscriber_id, event_id, claimed_at) in (select subscriber_id, event_id, claimed_at from chosen);
insert into idempotency_claim
  select subscriber_id, event_id, claimed_at + '1 microsecond', topic, fingerprint from chosen returning event_id;
\ir include/extra.sql

-- Go through the tables in reverse, so that parents are back before their children.
select undone.put_back_sql(source, '(event_id, claimed_at) in (select event_id, claimed_at from chosen)')
from unnest(undone.parse_tables(:'tables')) with ordinality as list (source, n)
order by n desc \gexec
commit;
