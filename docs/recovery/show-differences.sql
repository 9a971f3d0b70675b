-- Lists the events whose row count has changed, with their removed and current rows
-- (README.md, "Row counts differ after a replay").
--
--   table  the table

\set ON_ERROR_STOP on
\ir include/settings.sql

select copies, event_id_sql from undone.tracked_table where table_name = :'table'::regclass \gset

create temporary table different as
  select event_id, removed, written from undone.comparison where table_name = :'table'::regclass and differs;
select * from different order by event_id;

\echo Removed rows:
select (copy).* from :copies join different d using (event_id) order by d.event_id;

\echo Current rows:
select t.* from :table t join different d on undone.same_id(:event_id_sql, d.event_id) order by d.event_id;
