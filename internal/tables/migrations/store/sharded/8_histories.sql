-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
-- With the lock named, the server fails rather than block events during a build.
create index idempotency_claim_history on {schema}idempotency_claim (ordering_key, claimed_at) algorithm = inplace lock = none;
create index idempotency_change_history on {schema}idempotency_change (ordering_key, changed_at) algorithm = inplace lock = none;
create index idempotency_call_history on {schema}idempotency_call (ordering_key, begun_at) algorithm = inplace lock = none;

-- For Purge.
create index idempotency_call_age on {schema}idempotency_call (subscriber_id, begun_at) algorithm = inplace lock = none;
