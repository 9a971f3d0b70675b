-- Checks that every undone event has run again and has written as many rows as the undo removed
-- (../guides/reprocess.md, step 13). It doesn't touch your data.
--
--   handler  the subscriber ID of the handler you're replaying
--   since    a time just before the bad release started

\set ON_ERROR_STOP on
\ir include/settings.sql
call undone.require_value('handler', :'handler');

create or replace procedure undone.verify(handler text, since timestamptz) language plpgsql as $$
declare
  culprits text;
begin
  set local plpgsql.check_asserts = on;
  call undone.require_same_recovery(since);

  assert exists (select from undone.claim where subscriber_id = handler),
    format('step 8 undid no events for %s; if that is the right handler, its events may have been applied twice; go back to step 5 and undo both runs', handler);

  assert (select not needs_undo from undone.this_recovery),
    'step 8 undid no events in this pass, so any replayed events were applied twice; go back to step 5 and undo every run';

  select string_agg(distinct subscriber_id, ', ') into culprits from idempotency_claim where topic = '(discarded) until the replay';
  assert culprits is null,
    format('a downstream handler has skipped the right messages; go back to step 5, and delete the temporary claims for %s in step 7 this time', culprits);

  if to_regclass('idempotency_parked') is not null then
    -- A conflict with an event from before the bad release has nothing to do with this recovery.
    select string_agg(distinct subscriber_id, ', ') into culprits
    from idempotency_parked p
    left join idempotency_claim c using (subscriber_id, event_id)
    where p.error like 'event ID reused with different content%'
      and (c.claimed_at is null or c.claimed_at >= (select min(claimed_at) from undone.claim));
    assert culprits is null,
      format('conflicts are parked for %s; see "Conflicts after a replay" in docs/recovery/README.md', culprits);
  end if;

  assert not exists (table undone.missing),
    'events are missing; go back to step 5 with the same SINCE and an earlier REWIND_TO';

  select string_agg(distinct table_name::text, ', ') into culprits from undone.comparison where differs;
  assert culprits is null,
    format('row counts differ in %s; see "Row counts differ after a replay" in docs/recovery/README.md', culprits);
end $$;

select count(*) as missing_events from undone.missing;
select table_name, sum(removed) as removed, sum(written) as written, count(*) filter (where differs) as events_that_differ
  from undone.comparison group by 1 order by 1;
call undone.verify(:'handler', :'since');
\echo The check passed.
