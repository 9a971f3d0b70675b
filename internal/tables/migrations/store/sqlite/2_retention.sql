-- For Purge and Stats.
create index if not exists main.idempotency_claim_age on idempotency_claim (subscriber_id, claimed_at);

-- Of versions without numbers, whose Purge did not know subscribers.
drop index if exists main.idempotency_claim_claimed_at;
