-- atlas:txmode none

-- +goose NO TRANSACTION
-- +goose Up

-- For Purge and Stats. An interrupted build leaves an invalid index, so this begins anew.
drop index concurrently if exists idempotency_claim_age;
create index concurrently idempotency_claim_age on idempotency_claim (subscriber_id, claimed_at);

-- Of versions without numbers, whose Purge did not know subscribers.
drop index concurrently if exists idempotency_claim_claimed_at;

comment on table idempotency_claim is 'watermill-idempotency, schema version 2';
