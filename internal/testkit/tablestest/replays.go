package tablestest

// ReplayTables creates the tables of package replay on the search path, with the columns that cleanup and erasure use.
const ReplayTables = `
	create table idempotency_replay (
		id bigint primary key, subscriber_id text, started_at timestamptz, ended_at timestamptz, state text, plan jsonb);
	create table idempotency_replay_event (
		replay_id bigint references idempotency_replay on delete cascade, event_id text, primary key (replay_id, event_id));
	create table idempotency_replay_copy (
		replay_id bigint references idempotency_replay on delete cascade, id bigint, part text, old_row text, new_row text,
		changes jsonb, primary key (replay_id, id))`
