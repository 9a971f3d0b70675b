-- Makes the check accept one table's current row counts (README.md, "Accept a difference").
--
--   table  the table

\set ON_ERROR_STOP on
\ir include/settings.sql
\set QUIET off

update undone.row_count r set accepted = c.written - c.removed
from undone.comparison c
where c.table_name = :'table'::regclass and c.differs
  and r.table_name = c.table_name and r.event_id = c.event_id;
