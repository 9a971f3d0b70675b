-- Ordering keys are null for events that have none. The table of claims comes first, as it does in an event's transaction.
alter table {schema}idempotency_claim add column if not exists ordering_key bytea;
alter table {schema}idempotency_failure add column if not exists ordering_key bytea;
alter table {schema}idempotency_change add column if not exists ordering_key bytea;

-- These describe the event that made the call, until its retention period ends.
alter table {schema}idempotency_call add column if not exists subscriber_id text collate "C",
	add column if not exists event_id text collate "C", add column if not exists ordering_key bytea;
