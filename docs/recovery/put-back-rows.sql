-- Moves rows that the undo shouldn't have removed back to their table, without changing any claims
-- (README.md, "Put another handler's rows back").
--
--   table      the table
--   condition  an SQL condition on the removed row t

\set ON_ERROR_STOP on
\ir include/settings.sql
\set QUIET off

select undone.put_back_sql(:'table', format('(select %s from (select (copy).*) t)', :'condition')) \gexec
