-- Counts the events in saved/claims.csv that the restored database has no claim for, and lists them in missing.csv
-- (../guides/restore.md, steps 6 and 7).

\set ON_ERROR_STOP on
\ir include/settings.sql
\pset tuples_only on
\pset format unaligned

create temporary table missing (subscriber_id text, event_id text);
\copy missing from saved/claims.csv csv

do $$ begin
  if not exists (table missing) then
    raise 'saved/claims.csv is empty, so nothing can be checked; check SAVE_FROM, and export it from the old database again';
  end if;
end $$;

delete from missing m using idempotency_claim c where c.subscriber_id = m.subscriber_id and c.event_id = m.event_id;
\copy missing to missing.csv csv

select count(*) from missing;
select subscriber_id, count(*) from missing group by 1 order by 1;

do $$ begin
  if exists (table missing) then
    raise 'events are missing, and missing.csv lists them; see step 7 in docs/guides/restore.md';
  end if;
end $$;
