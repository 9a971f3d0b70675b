// Package sqltext finds out from its words what a handler's SQL may do to the transaction.
package sqltext

import (
	"slices"
	"strings"
)

// Syntax is the way in which a database writes quotes and comments.
type Syntax int

// These are the syntaxes of the supported databases.
const (
	PostgreSQL Syntax = iota
	MySQL
	SQLite
)

// Effects is what the statements of one text may do.
type Effects struct {
	// Verb is the first word, in lower case, if the text has only one statement.
	Verb string
	// Commits is the first word of a statement that certainly commits the transaction on MySQL.
	Commits string
	// NeedsNoTx says that SQLite refuses a statement inside a transaction, which then goes on.
	NeedsNoTx bool
	// MayEnd says that only the database knows whether the transaction goes on.
	MayEnd bool
	// MayWrite is false for queries and settings. MayCall says that they may call a function, which may still write.
	MayWrite, MayCall bool
	// Writes says that a statement is meant to change rows. Unlike MayWrite, it leaves out unknown verbs and DDL, which a
	// reader may need for a temporary table.
	Writes bool
	// MayRead says that the text may read rows without locking them, and so from a snapshot.
	MayRead bool
	// SetsAutocommit says that later statements on the connection may no longer commit by themselves.
	SetsAutocommit bool
	// Savepoints are the statements that set a savepoint, release it or roll back to it.
	Savepoints []Savepoint
}

// Savepoint is a statement about a savepoint. Verb is "savepoint", "release" or "rollback". Name is in lower case and has no quotes.
type Savepoint struct{ Verb, Name string }

// Effects returns what text may do.
func (s Syntax) Effects(text string) Effects {
	e := s.effects(text, s == MySQL)
	if strings.Contains(text, `\`) {
		// A setting of the session decides whether a backslash escapes a quote.
		e.MayEnd = e.MayEnd || s.effects(text, s != MySQL).MayEnd
	}
	return e
}

func (s Syntax) effects(text string, backslashEscapes bool) (e Effects) {
	words, isFirst := make(statement, 0, 32), true
	for word := range s.words(text, backslashEscapes) {
		if word == "(" {
			e.MayCall = e.MayCall || len(words) > 0 && !slices.Contains(harmless, words[len(words)-1])
			continue
		}
		if word != ";" {
			words = append(words, word)
			continue
		}
		if len(words) == 0 {
			continue
		}
		if e.Verb = ""; isFirst {
			e.Verb = words[0]
		}
		if s == MySQL && words.commitsOnMySQL() {
			e.Commits = strings.ToUpper(words[0])
		}
		e.NeedsNoTx = e.NeedsNoTx || s == SQLite && words.is("begin", "vacuum")
		isOpaque := s == MySQL && !words.isPlain()
		e.MayEnd = e.MayEnd || isOpaque || words.ends()
		e.MayRead = e.MayRead || isOpaque || words.reads()
		e.MayWrite = e.MayWrite || words.mayWrite()
		e.Writes = e.Writes || words.writes()
		e.SetsAutocommit = e.SetsAutocommit || words.is("set") && words.has("autocommit")
		if words.is("savepoint", "release", "rollback") && !words.ends() {
			e.Savepoints = append(e.Savepoints, Savepoint{words[0], strings.Trim(words[len(words)-1], quotes)})
		}
		words, isFirst = words[:0], false
	}
	return e
}

// harmless are frequent words before a parenthesis that are not the names of a user's functions.
var harmless = []string{"and", "any", "as", "avg", "coalesce", "count", "exists", "in", "max", "min", "not", "now", "on", "or", "sum", "using", "where"}

// statement has at least one word.
type statement []string

func (s statement) is(verbs ...string) bool { return slices.Contains(verbs, s[0]) }

func (s statement) has(words ...string) bool {
	return slices.ContainsFunc(s, func(word string) bool { return slices.Contains(words, word) })
}

func (s statement) count(phrase ...string) (n int) {
	for i := range len(s) - len(phrase) + 1 {
		if slices.Equal(s[i:i+len(phrase)], phrase) {
			n++
		}
	}
	return n
}

func (s statement) startsWith(phrase ...string) bool {
	return slices.Equal(s[:min(len(s), len(phrase))], phrase)
}

func (s statement) commitsOnMySQL() bool {
	if s[1:].startsWith("temporary") || s.startsWith("create", "or", "replace", "temporary") || s.startsWith("drop", "prepare") {
		return false
	}
	return s.is("alter", "analyze", "begin", "check", "commit", "create", "drop", "flush", "grant", "lock", "optimize", "rename", "repair",
		"revoke", "start", "truncate", "unlock")
}

// isPlain reports whether MySQL runs nothing but the statement and functions and triggers, which it forbids to commit.
func (s statement) isPlain() bool {
	if s.is("set") {
		return !s.has("autocommit", "password", "role", "statement")
	}
	return s.is("select", "with", "insert", "replace", "update", "delete", "do", "show", "savepoint", "release", "rollback")
}

func (s statement) ends() bool {
	return s.is("commit", "end", "abort") || s.is("rollback") && !s.has("to") || s.startsWith("prepare", "transaction")
}

// reads reports whether a query takes no locks. The locking clause of a query does not cover its subqueries. With OF, it covers
// only some tables.
func (s statement) reads() bool {
	locks := s.count("for", "update") + s.count("for", "share") + s.count("in", "share", "mode")
	return s.has("from") && (s.count("select")+s.count("table") > locks || s.count("update", "of")+s.count("share", "of") > 0)
}

func (s statement) mayWrite() bool {
	if s.is("with") {
		return s.has("insert", "replace", "delete", "merge", "set")
	}
	return !s.is("select", "show", "set", "savepoint", "release", "rollback")
}

func (s statement) writes() bool {
	if s.is("with") {
		// The words "insert" and "replace" also name functions, and "update" may only lock.
		return s.has("into", "delete") || (s.has("update") && s.has("set"))
	}
	return s.is("insert", "update", "delete", "merge", "replace", "copy", "load", "truncate", "call", "do")
}
