-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
-- With the lock named, the server fails rather than block events during a build.
{unlessIndex idempotency_claim_history}create index idempotency_claim_history on {escapedSchema}idempotency_claim (ordering_key, claimed_at) algorithm = inplace lock = none{end};
{unlessIndex idempotency_change_history}create index idempotency_change_history on {escapedSchema}idempotency_change (ordering_key, changed_at) algorithm = inplace lock = none{end};
{unlessIndex idempotency_call_history}create index idempotency_call_history on {escapedSchema}idempotency_call (ordering_key, begun_at) algorithm = inplace lock = none{end};

-- For Purge.
{unlessIndex idempotency_call_age}create index idempotency_call_age on {escapedSchema}idempotency_call (subscriber_id, begun_at) algorithm = inplace lock = none{end};
