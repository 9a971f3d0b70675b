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

-- search.HistoryStatements.nthClaim
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ concat(claimed_at)
	from `shop`.idempotency_claim force index (idempotency_claim_history) where ordering_key = $1 and claimed_at < cast($2 as datetime(6)) order by claimed_at desc limit 1 offset $3;

-- search.HistoryStatements.nthCall
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ concat(begun_at)
	from `shop`.idempotency_call force index (idempotency_call_history) where ordering_key = $1 and begun_at < cast($2 as datetime(6)) and answer is not null order by begun_at desc limit 1 offset $3;

-- search.HistoryStatements.nthChange
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ concat(changed_at)
	from `shop`.idempotency_change force index (idempotency_change_history) where ordering_key = $1 and changed_at < cast($2 as datetime(6)) order by changed_at desc limit 1 offset $3;

-- search.HistoryStatements.claims
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ subscriber_id, event_id, topic, concat(claimed_at)
	from `shop`.idempotency_claim force index (idempotency_claim_history) where ordering_key = $1 and claimed_at >= cast($2 as datetime(6)) and claimed_at < cast($3 as datetime(6)) order by claimed_at limit 1000000;

-- search.HistoryStatements.calls
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ name, call_key, subscriber_id, event_id, concat(begun_at), answer is not null, answer is null and held_until > utc_timestamp(6)
	from `shop`.idempotency_call force index (idempotency_call_history) where ordering_key = $1 and begun_at >= cast($2 as datetime(6)) and begun_at < cast($3 as datetime(6)) and answer is not null order by begun_at limit 1000000;

-- search.HistoryStatements.changes
/*M! set statement max_statement_time = $4e-3 for */ select /*+ max_execution_time($4) */ subscriber_id, event_id, position, changed_by, action, concat(changed_at)
	from `shop`.idempotency_change force index (idempotency_change_history) where ordering_key = $1 and changed_at >= cast($2 as datetime(6)) and changed_at < cast($3 as datetime(6)) order by changed_at limit 1000000;

-- search.HistoryStatements.failures
/*M! set statement max_statement_time = $3e-3 for */ select /*+ max_execution_time($3) */ subscriber_id, event_id, topic, error, concat(failed_at), times from `shop`.idempotency_failure f
	where ordering_key = $1 and (outcome = 'conflict' or (select 1 from `shop`.idempotency_claim c where c.subscriber_id = f.subscriber_id and c.event_id = f.event_id) is null) order by failed_at limit $2;

-- search.HistoryStatements.openCalls
/*M! set statement max_statement_time = $3e-3 for */ select /*+ max_execution_time($3) */ name, call_key, subscriber_id, event_id, concat(begun_at), answer is not null, answer is null and held_until > utc_timestamp(6)
	from `shop`.idempotency_call force index (idempotency_call_unanswered) where answer is null and ordering_key = $1 order by begun_at limit $2;

-- search.HistoryStatements.unpublished
/*M! set statement max_statement_time = $3e-3 for */ select /*+ max_execution_time($3) */ subscriber_id, event_id,
	(select c.topic from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id),
	(select concat(c.claimed_at) from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id), messages
	from (select subscriber_id, event_id, count(*) as messages from `shop`.idempotency_produced_message group by subscriber_id, event_id) p
	where (select c.ordering_key from `shop`.idempotency_claim c where c.subscriber_id = p.subscriber_id and c.event_id = p.event_id) = $1 limit $2;
