-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
{belowVersion 8}create index idempotency_claim_history on {escapedSchema}idempotency_claim (ordering_key, claimed_at){end};
{belowVersion 8}create index idempotency_change_history on {escapedSchema}idempotency_change (ordering_key, changed_at){end};
{belowVersion 8}create index idempotency_call_history on {escapedSchema}idempotency_call (ordering_key, begun_at){end};

-- For Purge.
{belowVersion 8}create index idempotency_call_age on {escapedSchema}idempotency_call (subscriber_id, begun_at){end};
