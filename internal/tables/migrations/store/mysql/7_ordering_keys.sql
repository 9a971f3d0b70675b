-- Ordering keys are null for events that have none. With the algorithm named, the server fails rather than copy a table.
{unlessColumn idempotency_claim.ordering_key}alter table {escapedSchema}idempotency_claim add column ordering_key varbinary(255), algorithm = instant{end};
{unlessColumn idempotency_failure.ordering_key}alter table {escapedSchema}idempotency_failure add column ordering_key varbinary(255), algorithm = instant{end};
{unlessColumn idempotency_change.ordering_key}alter table {escapedSchema}idempotency_change add column ordering_key varbinary(255), algorithm = instant{end};

-- These describe the event that made the call, until its retention period ends.
{unlessColumn idempotency_call.ordering_key}alter table {escapedSchema}idempotency_call
	add column subscriber_id varbinary(255), add column event_id varbinary(1024), add column ordering_key varbinary(255), algorithm = instant{end};
