-- atlas:txmode none

-- +goose NO TRANSACTION
-- +goose Up

-- For Purge and Stats. An interrupted build leaves an invalid index, so this begins anew.
drop index {concurrently}if exists {schema}idempotency_claim_age;
create index {concurrently}idempotency_claim_age on {schema}idempotency_claim (subscriber_id, claimed_at);

-- Of versions without numbers, whose Purge did not know subscribers.
drop index {concurrently}if exists {schema}idempotency_claim_claimed_at;
