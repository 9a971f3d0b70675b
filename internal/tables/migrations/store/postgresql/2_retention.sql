-- For Purge and Stats.
{unlessIndex idempotency_claim_age}create index {concurrently}if not exists idempotency_claim_age on {schema}idempotency_claim (subscriber_id, claimed_at){end};

-- Of versions without numbers, whose Purge did not know subscribers.
drop index {concurrently}if exists {schema}idempotency_claim_claimed_at;
