package scratch

// pgListDatabasesSQL lists the databases that this role has created for earlier tests. With a
// random order, parallel tests don't all try the same database first.
const pgListDatabasesSQL = `select datname from pg_database where datname like 'idempotencytest\_%' and datdba = current_user::regrole order by random()`

// pgEmptyDatabaseSQL drops everything that an earlier test has left in the database.
//
// The test of nspname matches a schema that isn't built in.
const pgEmptyDatabaseSQL = `do $$ declare name text; begin
			for name in select nspname from pg_namespace where nspname not like 'pg\_%' and nspname <> 'information_schema' loop
				execute format('drop schema %I cascade', name);
			end loop;
			create schema public;
		end $$`

// pgListTablesSQL returns a [pgTable] for each table that isn't temporary, built in or part of an
// extension. Like COPY, it leaves out generated columns. The tables are sorted by name, and the
// cast through regclass quotes each name for use in SQL.
//
// The second column is the name of table c, with its schema n unless that is public. The filter on
// pg_attribute matches the columns of table c, except for system, dropped and generated ones.
// deptype 'e' matches a dependency d that makes table c part of an extension.
const pgListTablesSQL = `select c.oid::regclass::text, case n.nspname when 'public' then '' else n.nspname || '.' end || c.relname,
			array(select attname::text from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = '' order by attnum)
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relkind = 'r' and c.relpersistence <> 't' and n.nspname not in ('pg_catalog', 'information_schema')
			and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e') order by 2`

// pgBuildSequenceResetSQL returns a script that sets each sequence to the value it has now, plus
// the placeholder {step}. The result is capped at the sequence's maximum.
//
// The last two arguments of setval are the sequence's value, and whether that value has been used.
// last_value is NULL until the first use.
const pgBuildSequenceResetSQL = `select coalesce(string_agg(format('select setval(%L, least(%s, %s + {step}), %L)',
			format('%I.%I', schemaname, sequencename), max_value, coalesce(last_value, start_value), last_value is not null), '; '), '')
		from pg_sequences`

// pgBuildTriggerSwitchesSQL returns two scripts. The first drops the foreign keys and disables the
// triggers, and the second undoes that.
//
// The test of contype and conparentid matches a foreign key, except for a partition's copy, which
// comes and goes with its parent. The test of tgisinternal and tgenabled matches a user's trigger
// that's enabled in the default mode, origin.
const pgBuildTriggerSwitchesSQL = `with change (lift, reinstate) as (
				select format('alter table %s drop constraint %I', conrelid::regclass, conname),
					format('alter table %s add constraint %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid))
				from pg_constraint where contype = 'f' and conparentid = 0
				union all select format('alter table %s disable trigger %I', tgrelid::regclass, tgname),
					format('alter table %s enable trigger %I', tgrelid::regclass, tgname)
				from pg_trigger where not tgisinternal and tgenabled = 'O'
			) select coalesce(string_agg(lift, '; '), ''), coalesce(string_agg(reinstate, '; '), '') from change`

// pgTerminateSessionsSQL ends the service's remaining sessions, and waits until they're gone. The
// loop clears the snapshot because pg_stat_activity otherwise stays the same for the whole
// transaction.
const pgTerminateSessionsSQL = `do $$ begin loop
		perform pg_terminate_backend(pid) from pg_stat_activity
			where datname = current_database() and pid <> pg_backend_pid() and backend_type = 'client backend';
		exit when not found;
		perform pg_sleep(0.001), pg_stat_clear_snapshot();
	end loop; end $$`

// pgSessionLeaksSQL describes the service's advisory locks and temporary tables. It leaves out the
// locks on an outbox and its delayed messages, which the forwarder may hold at any moment.
//
// The shift reassembles the 64-bit key that pg_locks shows as two halves. The result of
// hashtextextended is the key that package outbox locks: a hash of the table's qualified name.
const pgSessionLeaksSQL = `select 'the advisory lock ' || objid || ' is still held' from pg_locks
			where locktype = 'advisory' and pid <> pg_backend_pid() and database = (select oid from pg_database where datname = current_database())
				and (classid::bigint << 32 | objid::bigint) not in (
					select hashtextextended(relnamespace::regnamespace || '.' || relname, 0) from pg_class where relname ~ '^idempotency.*outbox(_delayed)?$')
		union all select 'the temporary table ' || relname || ' still exists' from pg_class where relpersistence = 't' and relkind = 'r'`

// pgIsWaitingForLockSQL reports whether any session in the database is blocked by a lock.
const pgIsWaitingForLockSQL = `select exists (select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock')`
