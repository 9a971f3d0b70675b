-- Moves a handler's rows to the schema "undone" and copies its claims there, in one transaction
-- (../guides/reprocess.md, step 8).
--
--   handler  the subscriber ID of the handler
--   since    a time just before the bad release started
--   tables   the tables that the handler inserts into, separated by commas with children first, or "none"
--   extra    a file of your own SQL to run after the rows have moved, or "none"

\set ON_ERROR_STOP on
\ir include/settings.sql
call undone.require_value('handler', :'handler');

begin;
call undone.require_same_recovery(:'since');
update undone.this_recovery set needs_undo = false;

-- Leaving out the claims that already have a copy makes the script safe to repeat.
create temporary table chosen on commit drop as
  select * from idempotency_claim
  where subscriber_id = :'handler' and claimed_at >= :'since' and topic not like '(discarded) %'
  except table undone.claim;
call undone.undo_chosen(:'handler', :'tables');
\ir include/extra.sql
commit;

select table_name, sum(removed) as removed from undone.comparison group by 1 order by 1;
select count(*) as undone from undone.claim join idempotency_claim using (subscriber_id, event_id, claimed_at)
  where subscriber_id = :'handler';
