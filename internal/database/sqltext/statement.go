package sqltext

import (
	"slices"
)

// mysqlCommitVerbs start the statements that commit the current transaction on MySQL, most of them
// implicitly.
var mysqlCommitVerbs = []string{
	"alter", "analyze", "begin", "check", "commit", "create", "drop", "flush", "grant",
	"lock", "optimize", "rename", "repair", "revoke", "start", "truncate", "unlock",
}

// mysqlPlainVerbs start the statements described at [statement.isPlainOnMySQL].
var mysqlPlainVerbs = []string{
	"select", "with", "insert", "replace", "update", "delete", "do", "show", "savepoint",
	"release", "rollback",
}

// statement is the lowercase words of one SQL statement. It has at least one word.
type statement []string

// isForbidden reports whether the statement is certain to end a transaction, or to be rejected only
// because it's inside one.
func (s statement) isForbidden(syntax Syntax) bool {
	switch syntax {
	case MySQL:
		// END only closes a compound statement there.
		return s.commitsOnMySQL() || (s.hasVerb("rollback") && s.endsTransaction())
	case SQLite:
		return s.endsTransaction() || s.hasVerb("begin", "vacuum")
	case PostgreSQL:
	}
	return s.endsTransaction()
}

// hasOpenBody reports whether the words so far end inside the body of a SQLite trigger, or of a
// PostgreSQL function in standard SQL. The END that closes such a body doesn't end the transaction.
func (s statement) hasOpenBody(syntax Syntax) bool {
	if len(s) == 0 || !s.hasVerb("create") {
		return false
	}

	isTrigger := syntax == SQLite && s.createsTrigger() && s.containsAny("begin")
	isFunction := syntax == PostgreSQL && s.countPhrase("begin", "atomic") > 0
	isClosed := s.countPhrase(";", "end") > 0 || s.countPhrase("atomic", "end") > 0
	return (isTrigger || isFunction) && !isClosed
}

func (s statement) createsTrigger() bool {
	return s.startsWith("create", "trigger") || s.startsWith("create", "temp", "trigger") ||
		s.startsWith("create", "temporary", "trigger")
}

// commitsOnMySQL reports whether the statement is certain to commit the transaction on MySQL.
func (s statement) commitsOnMySQL() bool {
	// CREATE and DROP don't commit for a temporary table, and DROP PREPARE only frees a prepared
	// statement.
	isTemporary := s.startsWith(s.verb(), "temporary") || s.startsWith("create", "or", "replace", "temporary")
	if isTemporary || s.startsWith("drop", "prepare") {
		return false
	}
	return s.hasVerb(mysqlCommitVerbs...)
}

// isPlainOnMySQL reports whether the statement can't hide a commit. A plain statement runs no other
// code except functions and triggers, which MySQL doesn't allow to commit.
func (s statement) isPlainOnMySQL() bool {
	if s.hasVerb("set") {
		// SET autocommit, SET PASSWORD and SET DEFAULT ROLE can commit, and MariaDB's SET STATEMENT
		// runs another statement.
		return !s.containsAny("autocommit", "password", "role", "statement")
	}
	return s.hasVerb(mysqlPlainVerbs...)
}

// endsTransaction reports whether the statement explicitly ends the transaction.
func (s statement) endsTransaction() bool {
	if s.hasVerb("rollback") {
		// ROLLBACK TO only returns to a savepoint.
		return !s.containsAny("to")
	}
	return s.hasVerb("commit", "end", "abort") || s.startsWith("prepare", "transaction")
}

// mayWrite reports whether the statement could write. An unknown verb counts as a write.
func (s statement) mayWrite() bool {
	if s.hasVerb("with") {
		// "set" identifies an UPDATE, since "update" also appears in locking clauses.
		return s.containsAny("insert", "replace", "delete", "merge", "set")
	}
	return !s.hasVerb("select", "show", "set", "savepoint", "release", "rollback")
}

// changesRows reports whether the statement is meant to change rows. An unknown verb doesn't count.
func (s statement) changesRows(syntax Syntax) bool {
	if s.hasVerb("with") {
		// Look for "into" because "insert" and "replace" are also function names. Without "set",
		// "update" may be just a locking clause.
		isInsert := s.containsAny("insert", "replace", "merge") && s.containsAny("into")
		return isInsert || s.containsAny("delete") || (s.containsAny("update") && s.containsAny("set"))
	}
	if s.hasVerb("copy") {
		return s.containsAny("stdin") || !s.containsAny("to")
	}
	if s.hasVerb("do") {
		// On MySQL, DO is a SELECT that discards its result.
		return syntax != MySQL
	}
	return s.hasVerb("insert", "update", "delete", "merge", "replace", "load", "truncate", "call")
}

// countsRows reports whether the statement's row count covers all its writes. That's not so for a
// procedure, or for a WITH that writes in several places or selects from what it has written.
func (s statement) countsRows() bool {
	if s.hasVerb("with") {
		returning := slices.Index(s, "returning")
		selectsResult := returning >= 0 && s[returning:].containsAny("select")
		return !selectsResult && s.countPhrase("into")+s.countPhrase("set")+s.countPhrase("delete") == 1
	}
	return s.hasVerb("insert", "update", "delete", "merge", "replace")
}

func (s statement) verb() string {
	return s[0]
}

func (s statement) lastWord() string {
	return s[len(s)-1]
}

func (s statement) hasVerb(verbs ...string) bool {
	return slices.Contains(verbs, s.verb())
}

func (s statement) containsAny(words ...string) bool {
	return slices.ContainsFunc(s, func(word string) bool { return slices.Contains(words, word) })
}

func (s statement) startsWith(phrase ...string) bool {
	return len(s) >= len(phrase) && slices.Equal(s[:len(phrase)], phrase)
}

func (s statement) countPhrase(phrase ...string) int {
	count := 0
	for i := range s {
		if s[i:].startsWith(phrase...) {
			count++
		}
	}
	return count
}
