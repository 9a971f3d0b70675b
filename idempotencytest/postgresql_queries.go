package idempotencytest

// pgListDatabasesSQL lists the databases that this role has created for earlier tests. With a
// random order, parallel tests don't all try the same database first.
const pgListDatabasesSQL = `select datname from pg_database where ` + pgIsOwnTestDatabase + ` order by random()`

// pgIsOwnTestDatabase matches a test database that the current role owns.
const pgIsOwnTestDatabase = `datname like 'idempotencytest\_%' and datdba = current_user::regrole`

// pgEmptyDatabaseSQL drops everything that an earlier test has left in the database.
const pgEmptyDatabaseSQL = `do $$ declare name text; begin
			for name in select nspname from pg_namespace where ` + pgIsUserSchema + ` loop
				execute format('drop schema %I cascade', name);
			end loop;
			create schema public;
		end $$`

// pgIsUserSchema matches a schema that isn't built in.
const pgIsUserSchema = `nspname not like 'pg\_%' and nspname <> 'information_schema'`

// pgListTablesSQL returns a [pgTable] for each table that isn't temporary, built in or part of an
// extension. Like COPY, it leaves out generated columns. The tables are sorted by name, and the
// cast through regclass quotes each name for use in SQL.
const pgListTablesSQL = `select c.oid::regclass::text, ` + pgTableName + `,
			array(select attname::text from pg_attribute where ` + pgIsCopiedColumn + ` order by attnum)
		from pg_class c join pg_namespace n on n.oid = c.relnamespace
		where c.relkind = 'r' and c.relpersistence <> 't' and n.nspname not in ('pg_catalog', 'information_schema')
			and not exists (select from pg_depend d where ` + pgIsExtensionMember + `) order by 2`

// pgTableName is the name of table c, with its schema n unless that is public.
const pgTableName = `case n.nspname when 'public' then '' else n.nspname || '.' end || c.relname`

// pgIsCopiedColumn matches the columns of table c, except for system, dropped and generated ones.
const pgIsCopiedColumn = `attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = ''`

// pgIsExtensionMember matches a dependency d that makes table c part of an extension.
const pgIsExtensionMember = `d.classid = 'pg_class'::regclass and d.objid = c.oid and d.deptype = 'e'`

// pgBuildSequenceResetSQL returns a script that sets each sequence to the value it has now, plus
// the placeholder {step}. The result is capped at the sequence's maximum.
const pgBuildSequenceResetSQL = `select coalesce(string_agg(format('select setval(%L, least(%s, %s + {step}), %L)',
			format('%I.%I', schemaname, sequencename), max_value, ` + pgSequenceState + `), '; '), '')
		from pg_sequences`

// pgSequenceState is the last two arguments of setval: the sequence's value, and whether that value
// has been used. last_value is NULL until the first use.
const pgSequenceState = `coalesce(last_value, start_value), last_value is not null`

// pgBuildTriggerSwitchesSQL returns two scripts. The first drops the foreign keys and disables the
// triggers, and the second undoes that.
const pgBuildTriggerSwitchesSQL = `with change (lift, reinstate) as (
				select format('alter table %s drop constraint %I', conrelid::regclass, conname),
					` + pgAddConstraint + `
				from pg_constraint where ` + pgIsForeignKey + `
				union all select format('alter table %s disable trigger %I', tgrelid::regclass, tgname),
					format('alter table %s enable trigger %I', tgrelid::regclass, tgname)
				from pg_trigger where ` + pgIsEnabledTrigger + `
			) select coalesce(string_agg(lift, '; '), ''), coalesce(string_agg(reinstate, '; '), '') from change`

// pgAddConstraint builds the statement that recreates a constraint.
const pgAddConstraint = `format('alter table %s add constraint %I %s', ` +
	`conrelid::regclass, conname, pg_get_constraintdef(oid))`

// pgIsForeignKey matches a foreign key, except for a partition's copy, which comes and goes with
// its parent.
const pgIsForeignKey = `contype = 'f' and conparentid = 0`

// pgIsEnabledTrigger matches a user's trigger that's enabled in the default mode, origin.
const pgIsEnabledTrigger = `not tgisinternal and tgenabled = 'O'`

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
// lock on an outbox, which the forwarder may hold at any moment.
const pgSessionLeaksSQL = `select 'the advisory lock ' || objid || ' is still held' from pg_locks
			where locktype = 'advisory' and pid <> pg_backend_pid() and database = ` + pgCurrentDatabaseOID + `
				and ` + pgAdvisoryLockKey + ` not in (
					select ` + pgOutboxLockKey + ` from pg_class where relname like 'idempotency%outbox')
		union all ` + pgTemporaryTableLeaks

// pgCurrentDatabaseOID is the ID of the test's database.
const pgCurrentDatabaseOID = `(select oid from pg_database where datname = current_database())`

// pgAdvisoryLockKey reassembles the 64-bit key that pg_locks shows as two halves.
const pgAdvisoryLockKey = `(classid::bigint << 32 | objid::bigint)`

// pgOutboxLockKey is the key that package outbox locks: a hash of the table's qualified name.
const pgOutboxLockKey = `hashtextextended(relnamespace::regnamespace || '.' || relname, 0)`

// pgTemporaryTableLeaks describes each temporary table.
const pgTemporaryTableLeaks = `select 'the temporary table ' || relname || ' still exists' ` +
	`from pg_class where relpersistence = 't' and relkind = 'r'`

// pgIsWaitingForLockSQL reports whether any session in the database is blocked by a lock.
const pgIsWaitingForLockSQL = `select exists (select from pg_stat_activity ` +
	`where datname = current_database() and wait_event_type = 'Lock')`
