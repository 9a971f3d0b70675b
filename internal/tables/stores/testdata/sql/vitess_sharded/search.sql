-- This command writes the file: UPDATE_GOLDEN=1 go test -run TestGolden ./...

-- search.Statements.subscribers
/*M! set statement max_statement_time = $2e-3 for */ select /*+ max_execution_time($2) */ subscriber_id, concat(claimed_at) from `shop`.idempotency_claim c force index (idempotency_claim_age) where subscriber_id < $1
	order by subscriber_id desc, claimed_at desc limit 1;

-- search.Statements.callNames
/*M! set statement max_statement_time = $2e-3 for */ select /*+ max_execution_time($2) */ name, call_key from `shop`.idempotency_call force index (primary) where name < $1 order by name desc, call_key desc limit 1;

-- search.Statements.claimBound
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ concat(claimed_at) from `shop`.idempotency_claim c force index (idempotency_claim_age) where subscriber_id = $1
	and claimed_at < cast($2 as datetime(6)) order by claimed_at desc limit 1 offset $3;

-- search.Statements.callBound
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ call_key from `shop`.idempotency_call force index (primary) where name = $1 and call_key < $2 order by call_key desc limit 1 offset $3;

-- search.Statements.claimMatches
/*M! set statement max_statement_time = $5e-3 for */ select /*+ max_execution_time($5) */ event_id, concat(claimed_at),
	(select t.topic from `shop`.idempotency_claim t force index (primary) where t.subscriber_id = c.subscriber_id and t.event_id = c.event_id)
	 from `shop`.idempotency_claim c force index (idempotency_claim_age) where subscriber_id = $1
	and claimed_at > cast($2 as datetime(6)) and claimed_at <= cast($3 as datetime(6)) and instr(event_id, $4) > 0;

-- search.Statements.callMatches
/*M! set statement max_statement_time = $5e-3 for */ select /*+ max_execution_time($5) */ call_key, concat(begun_at), answer is not null from `shop`.idempotency_call force index (primary) where name = $1
	and call_key > $2 and call_key <= $3 and instr(call_key, $4) > 0;

-- search.Statements.changeSubscribers
/*M! set statement max_statement_time = $2e-3 for */ select /*+ max_execution_time($2) */ subscriber_id, concat(changed_at) from `shop`.idempotency_change force index (idempotency_change_age) where subscriber_id < $1
	order by subscriber_id desc, changed_at desc limit 1;

-- search.Statements.changeBound
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ concat(changed_at) from `shop`.idempotency_change force index (idempotency_change_age) where subscriber_id = $1
	and changed_at < cast($2 as datetime(6)) order by changed_at desc limit 1 offset $3;

-- search.Statements.changeMatches
/*M! set statement max_statement_time = $5e-3 for */ select /*+ max_execution_time($5) */ event_id, concat(changed_at) from `shop`.idempotency_change force index (idempotency_change_age) where subscriber_id = $1
	and changed_at > cast($2 as datetime(6)) and changed_at <= cast($3 as datetime(6)) and instr(event_id, $4) > 0 and substr(event_id, 1, 13) <> 'idempotency: ';

-- search.Statements.newestTopics
/*M! set statement max_statement_time = $3e-3 for */ select /*+ max_execution_time($3) */ topic from `shop`.idempotency_claim c force index (idempotency_claim_age) where subscriber_id = $1 and topic not like $2 order by claimed_at desc limit 20;

-- Calls
set autocommit = 1, workload = 'olap';

-- Calls
show vitess_shards;

-- Calls
set autocommit = 1, transaction_mode = 'MULTI', workload = 'OLTP';

-- Calls
select database();

-- Calls
use `shop/-80`;

-- Calls
use `shop`;
