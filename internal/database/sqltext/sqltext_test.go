package sqltext_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermill-idempotency/idempotency/internal/database/sqltext"
)

func TestImplicitCommitsAreForbiddenOnMySQL(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"set a = 0;Truncate t; set a = 1":            "TRUNCATE",
		"select 1--1; drop table t":                  "DROP",
		"do 1; # it's\n/**/ commit":                  "COMMIT",
		"/*!40000 alter table t disable keys */":     "ALTER",
		"/*M! truncate t */":                         "TRUNCATE",
		"select `\\`; drop table temporary":          "DROP",
		`select 'it\'s; drop', 'a''; drop', ";drop"`: "",
		"select 1 -- ; drop\n/* ; drop */":           "",
		"create or replace temporary table t (n)":    "",
		"drop prepare p":                             "",
	} {
		require.Equal(t, want, sqltext.MySQL.Effects(text).Forbidden, text)
	}
}

func TestEndingTheTransactionIsForbidden(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"commit":                               "COMMIT",
		"Commit Work;":                         "COMMIT",
		"commit and chain":                     "COMMIT",
		"delete from t; commit; delete from u": "COMMIT",
		"/* a */ -- b\ncommit":                 "COMMIT",
		"rollback":                             "ROLLBACK",
		"rollback and chain":                   "ROLLBACK",
		"rollback -- to a":                     "ROLLBACK",

		"rollback to a":                       "",
		"rollback work to savepoint a":        "",
		"savepoint a; release savepoint a":    "",
		"select 'a; commit', 'b''; rollback'": "",
		`select 1 as "; commit"`:              "",
		"select 1 -- ; commit":                "",
		"select 1 /* ; commit; */":            "",
		"update t set commit = 1":             "",
		"select case when a then 1 end":       "",
		sqltext.Unknown:                       "",
	} {
		for _, syntax := range []sqltext.Syntax{sqltext.PostgreSQL, sqltext.MySQL, sqltext.SQLite} {
			require.Equal(t, want, syntax.Effects(text).Forbidden, "%q in syntax %d", text, syntax)
		}
	}
}

func TestForbiddenDependsOnTheSyntax(t *testing.T) {
	t.Parallel()
	for syntax, texts := range map[sqltext.Syntax]map[string]string{
		sqltext.PostgreSQL: {
			"end":                     "END",
			"abort":                   "ABORT",
			"prepare transaction 'a'": "PREPARE",
			"-- done\rcommit":         "COMMIT",

			"begin":                                      "",
			"prepare p as select 1":                      "",
			"do $$ begin null; end $$":                   "",
			"select $a$; commit $a$":                     "",
			`select E'\'; commit'`:                       "",
			"create temp table t (n int) on commit drop": "",
		},
		sqltext.SQLite: {
			"end transaction": "END",
			"begin immediate": "BEGIN",
			"vacuum":          "VACUUM",
			"\ufeffcommit":    "COMMIT",

			"create table t (trigger int, begin int); commit": "COMMIT",
			"-- done\rcommit": "",

			"select 1 as [; commit]":               "",
			"insert or rollback into t values (1)": "",
			"insert or abort into t values (1)":    "",
		},
		sqltext.MySQL: {
			"if a then select 1; end if": "",
			"select 1 # ; commit":        "",
		},
	} {
		for text, want := range texts {
			require.Equal(t, want, syntax.Effects(text).Forbidden, text)
		}
	}
}

func TestEndOfABodyIsNotACommit(t *testing.T) {
	t.Parallel()
	for syntax, texts := range map[sqltext.Syntax][]string{
		sqltext.SQLite: {
			"create trigger a after insert on t begin delete from u; end",
			"CREATE TEMP TRIGGER a AFTER INSERT ON t BEGIN delete from u; delete from v; /* done */ END",
			"create trigger a after insert on t when case when 1 then 1 end begin select case when 1 then 2 end; select 1; end",
			"create trigger a before insert on t begin select raise(rollback, '; end'); end",
		},
		sqltext.PostgreSQL: {
			"create function f() returns int begin atomic select 1; end",
			"create or replace procedure p() language sql BEGIN ATOMIC delete from t; select case when true then 1 end; END",
			"create procedure p() begin atomic end",
			"create function f() returns void language plpgsql as $$ begin null; end $$",
			"create trigger a after insert on t execute function f()",
		},
	} {
		for _, text := range texts {
			effects := syntax.Effects(text + ";\n" + text + ";")
			require.Empty(t, effects.Forbidden, text)
			require.False(t, effects.MayEnd, text)

			require.Equal(t, "create", syntax.Effects(text).Verb, text)
			require.Equal(t, "END", syntax.Effects(text+"; end").Forbidden, text)
			require.Equal(t, "COMMIT", syntax.Effects(text+"; commit").Forbidden, text)
		}
	}
}

func TestUnreadableTextMayDoAnything(t *testing.T) {
	t.Parallel()
	for _, text := range []string{sqltext.Unknown, "create table t (trigger, begin); commit"} {
		effects := sqltext.SQLite.Effects(text)

		require.True(t, effects.MayEnd, text)
		require.True(t, effects.MayWrite, text)
	}
}

func TestDoWritesOnlyOnPostgreSQL(t *testing.T) {
	t.Parallel()
	require.True(t, sqltext.PostgreSQL.Effects("do $$ begin delete from t; end $$").Writes)
	require.False(t, sqltext.MySQL.Effects("do release_lock('a')").Writes)
}

func TestMayEnd(t *testing.T) {
	t.Parallel()
	for syntax, texts := range map[sqltext.Syntax]map[string]bool{
		sqltext.MySQL: {
			"call p()": true, "execute s": true, "set @@autocommit = 1": true, `select '\'; commit`: true, "rollback": true,
			"rollback to savepoint s": false, "(select 1);": false, "set @a = 1": false,
		},
		sqltext.PostgreSQL: {
			"select $a$ ' $a$; end": true, `select E'\'', '\'; commit`: true, "/* /* */ ' */ commit": true, "select $1, $2 # 1; abort": true,
			"do $$ begin null; end $$": false, "call p()": false,
		},
		sqltext.SQLite: {"select 1 as [it's]; commit": true, "select case when 1 then 2 end": false},
	} {
		for text, want := range texts {
			require.Equal(t, want, syntax.Effects(text).MayEnd, text)
		}
	}
}

func TestBlockCommentsNestOnlyOnPostgreSQL(t *testing.T) {
	t.Parallel()
	for _, comment := range []string{
		"/* /* *//* */ x */",
		"/* /*/ */ x */",
		"/*/**/ x **/",
		"/*/ x */",
		"/**//**/",
	} {
		require.True(t, sqltext.PostgreSQL.Effects(comment+" commit").MayEnd, comment)
	}
	require.Zero(t, sqltext.PostgreSQL.Effects("/* /* *//* */ commit */"))
	require.Zero(t, sqltext.PostgreSQL.Effects("/* /* */ commit"))

	for _, syntax := range []sqltext.Syntax{sqltext.MySQL, sqltext.SQLite} {
		require.Equal(t, "commit", syntax.Effects("/* /* */ commit").Verb)
		require.Equal(t, "commit", syntax.Effects("/*/ x /*/ commit").Verb)
	}
}

func TestWrites(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]bool{
		"-- name: Grant :one\nINSERT INTO t values (1) returning n":  true,
		"select 1; delete from t":                                    true,
		"with u as (update t set n = 1 returning n) select * from u": true,
		"with u as (select 1) insert into t table u":                 true,
		"call p()":          true,
		"copy t from stdin": true,
		"copy t to stdout":  false,
		"with u as (select 1) select * into temp v from u":                 false,
		"with u as (select replace(a, 'x', '') from t for update) table u": false,
		"select 'insert' -- ; delete":                                      false,
		"begin; values (1); table t; commit":                               false,
		"create temp table t as select 1; drop table t":                    false,
		"explain select 1":                                                 false,
		"declare c cursor for select 1; fetch c":                           false,
	} {
		require.Equal(t, want, sqltext.PostgreSQL.Effects(text).Writes, text)
	}
}

// Every statement pays for Effects, but only WithStatementRollback needs to know about these clauses.
func TestEffectsLeavesOutLocks(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"select 1 for update", "select 1 into t"} {
		require.Equal(t, sqltext.Effects{Verb: "select"}, sqltext.PostgreSQL.Effects(text), text)
	}
}

func FuzzEffects(f *testing.F) {
	f.Add("'; commit -- \\\n/*! $a$ [ `")
	f.Fuzz(func(t *testing.T, text string) {
		quoted := "select '" + strings.NewReplacer(`\`, `\\`, `'`, `''`).Replace(text) + "'"
		for _, syntax := range []sqltext.Syntax{sqltext.PostgreSQL, sqltext.MySQL, sqltext.SQLite} {
			require.True(t, syntax.Effects("commit;"+text).MayEnd)
			require.Equal(t, sqltext.Effects{Verb: "select"}, syntax.Effects(quoted))
			require.True(t, syntax.Effects(quoted+"; commit").MayEnd)
			require.Equal(t, "COMMIT", syntax.Effects(quoted+"; commit").Forbidden)
		}
	})
}
