-- For the history of an ordering key. Failures need no index, since there are at most 1,000 for each subscriber.
create index if not exists main.idempotency_claim_history on idempotency_claim (ordering_key, claimed_at) where ordering_key is not null;
create index if not exists main.idempotency_change_history on idempotency_change (ordering_key, changed_at) where ordering_key is not null;
create index if not exists main.idempotency_call_history on idempotency_call (ordering_key, begun_at) where ordering_key is not null;

-- For Purge.
create index if not exists main.idempotency_call_age on idempotency_call (subscriber_id, begun_at) where subscriber_id is not null;
