-- Creates the schema "undone", which keeps a copy of everything you undo. It doesn't touch your data.
-- Run it at the start of every pass (../guides/reprocess.md, step 5).
--
--   since  a time just before the bad release started

\set ON_ERROR_STOP on
\ir include/settings.sql

create schema if not exists undone;

-- The claims of the undone events. An event that you undo twice has two rows.
create table if not exists undone.claim (like idempotency_claim, primary key (subscriber_id, event_id, claimed_at));

-- The settings from match-rows.sql.
create table if not exists undone.row_match (
  subscriber_id text, table_name regclass, event_id_sql text, condition_sql text, check_writer boolean,
  primary key (subscriber_id, table_name));

-- The tables you've undone, and where their copies are.
create table if not exists undone.tracked_table (table_name regclass primary key, copies regclass, event_id_sql text);

-- How many rows each event had before its first undo, and any difference you've accepted since.
create table if not exists undone.row_count (
  table_name regclass, event_id text, original bigint, accepted bigint, primary key (table_name, event_id));

-- SINCE identifies the recovery. Copies that are already here don't belong to it.
create table if not exists undone.this_recovery as
  select case when not exists (table undone.claim) then :'since'::timestamptz end as since, true as needs_undo;

\ir include/functions.sql

call undone.require_same_recovery(:'since');
update undone.this_recovery set needs_undo = true;
\echo Ready to undo.
