-- Ordering keys are null for events that have none.
{belowVersion 7}alter table {escapedSchema}idempotency_claim add column ordering_key varbinary(255){end};
{belowVersion 7}alter table {escapedSchema}idempotency_failure add column ordering_key varbinary(255){end};
{belowVersion 7}alter table {escapedSchema}idempotency_change add column ordering_key varbinary(255){end};

-- These describe the event that made the call, until its retention period ends.
{belowVersion 7}alter table {escapedSchema}idempotency_call
	add column subscriber_id varbinary(255), add column event_id varbinary(1790), add column ordering_key varbinary(255){end};
