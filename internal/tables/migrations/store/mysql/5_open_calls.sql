-- Answered calls are never deleted, and MySQL has no partial indexes. The first byte of the answer keeps open calls together.
{belowVersion 5}create index idempotency_call_unanswered on {escapedSchema}idempotency_call (answer(1), begun_at){end};

-- The server could prefer this index for its order, and read all calls.
{belowVersion 5}drop index idempotency_call_open on {escapedSchema}idempotency_call{end};
