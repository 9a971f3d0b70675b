-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
{unlessIndex idempotency_claim_history}create index {concurrently}if not exists idempotency_claim_history on {schema}idempotency_claim (ordering_key, claimed_at) where ordering_key is not null{end};
{unlessIndex idempotency_change_history}create index {concurrently}if not exists idempotency_change_history on {schema}idempotency_change (ordering_key, changed_at) where ordering_key is not null{end};
{unlessIndex idempotency_call_history}create index {concurrently}if not exists idempotency_call_history on {schema}idempotency_call (ordering_key, begun_at) where ordering_key is not null{end};

-- For Purge.
{unlessIndex idempotency_call_age}create index {concurrently}if not exists idempotency_call_age on {schema}idempotency_call (subscriber_id, begun_at) where subscriber_id is not null{end};
