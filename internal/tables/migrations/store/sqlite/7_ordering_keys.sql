-- Ordering keys are null for events that have none.
alter table main.idempotency_claim add column ordering_key blob;
alter table main.idempotency_failure add column ordering_key blob;
alter table main.idempotency_change add column ordering_key blob;

-- These describe the event that made the call, until its retention period ends.
alter table main.idempotency_call add column subscriber_id text collate binary;
alter table main.idempotency_call add column event_id text collate binary;
alter table main.idempotency_call add column ordering_key blob;
