-- Answered calls are never deleted, and MySQL has no partial indexes. The first byte of the answer keeps open calls together.
create index idempotency_call_unanswered on {schema}idempotency_call (answer(1), begun_at);

-- The server could prefer this index for its order, and read all calls.
drop index idempotency_call_open on {schema}idempotency_call;
