-- Tells the undo how to find a handler's rows in one table (../guides/reprocess.md, step 6).
-- Each run replaces all earlier settings for that handler and table.
--
--   handler       the subscriber ID of the handler
--   table         the table
--   event_id      optional: an SQL expression for the event ID of the row t
--   condition     optional: an SQL condition on the row t and its claim c, which selects this handler's rows
--   check_writer  optional: "off" lets the undo remove rows that another handler was the last to write

\set ON_ERROR_STOP on
\ir include/settings.sql
call undone.require_value('handler', :'handler');

\if :{?event_id} \else \set event_id t.event_id \endif
\if :{?condition} \else \set condition true \endif
\if :{?check_writer} \else \set check_writer on \endif

insert into undone.row_match values (:'handler', :'table', :'event_id', :'condition', :'check_writer')
on conflict (subscriber_id, table_name) do update
  set event_id_sql = excluded.event_id_sql, condition_sql = excluded.condition_sql, check_writer = excluded.check_writer
returning *;
