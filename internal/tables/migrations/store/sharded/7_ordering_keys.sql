-- Ordering keys are null for events that have none. With the algorithm named, the server fails rather than copy a table.
alter table {schema}idempotency_claim add column ordering_key varbinary(255), algorithm = instant;
alter table {schema}idempotency_failure add column ordering_key varbinary(255), algorithm = instant;
alter table {schema}idempotency_change add column ordering_key varbinary(255), algorithm = instant;

-- These describe the event that made the call, until its retention period ends.
alter table {schema}idempotency_call
	add column subscriber_id varbinary(255), add column event_id varbinary(1790), add column ordering_key varbinary(255), algorithm = instant;
