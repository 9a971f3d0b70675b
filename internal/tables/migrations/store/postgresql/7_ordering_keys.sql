-- This adds ordering_key to four tables. It's null for events that have none. A call also gets the subscriber and the ID of
-- the event that made it, until that event's retention period ends.
--
-- Adding a column takes no time, but needs the table to itself, and events queue up behind a statement that waits for that.
do $$ declare without_ordering_key regclass[] := array['{schema}idempotency_claim', '{schema}idempotency_failure',
		'{schema}idempotency_change', '{schema}idempotency_call'];
	may_commit boolean := {mayCommit};
	original_timeout text := current_setting('lock_timeout');
	seconds numeric := 0.5;
	batch regclass[];
	target regclass;
	holders text[]; begin

	without_ordering_key := array(select t from unnest(without_ordering_key) t
		where not exists (select from pg_attribute where attrelid = t and attname = 'ordering_key'));

	while cardinality(without_ordering_key) > 0 loop
		-- One table at a time can't deadlock with transactions that use several.
		batch := case when may_commit then without_ordering_key[1:1] else without_ordering_key end;

		-- One of the transactions that use the table may be a backup, so wait for them without a place in the queue.
		holders := array(select virtualtransaction from pg_locks
			where relation = any (batch::oid[]) and database = (select oid from pg_database where datname = current_database())
				and granted and mode <> 'ShareUpdateExclusiveLock' and pid is distinct from pg_backend_pid());
		while exists (select from pg_locks where relation = any (batch::oid[]) and virtualtransaction = any (holders)) loop
			perform pg_sleep(0.1);
			if may_commit then commit; end if;
		end loop;

		begin
			-- Events don't queue up behind this lock, so it can wait long enough to cancel autovacuum.
			perform set_config('lock_timeout', '0', true);
			execute format('lock table %s in share update exclusive mode', array_to_string(batch, ', '));

			perform set_config('lock_timeout', seconds || 's', true);
			foreach target in array batch loop
				if target = '{schema}idempotency_call'::regclass then
					alter table {schema}idempotency_call
						add column if not exists subscriber_id text collate "C", add column if not exists event_id text collate "C";
				end if;
				execute format('alter table %s add column if not exists ordering_key bytea', target);
			end loop;

			perform set_config('lock_timeout', original_timeout, true);
			without_ordering_key := without_ordering_key[cardinality(batch) + 1:];
			seconds := 0.5;
		exception when lock_not_available or deadlock_detected then
			-- Let events catch up, and then wait longer, since slow handlers may always overlap.
			perform pg_sleep(seconds);
			seconds := least(2 * seconds, 30);
		end;
		if may_commit then commit; end if;
	end loop; end $$;
