// Package sqltext estimates what a handler's SQL may do to the transaction. It doesn't parse the
// SQL, but only looks at the words outside comments and quotes.
package sqltext

import (
	"slices"
	"strings"
)

// Syntax selects a database's rules for quotes, comments and statements.
type Syntax int

// These are the syntaxes of the supported databases.
const (
	PostgreSQL Syntax = iota
	MySQL
	SQLite
)

// Unknown stands for statements whose text isn't available. They may do anything but be forbidden.
const Unknown = "\x00"

// Effects describes what a string of one or more SQL statements may do.
type Effects struct {
	// Verb is the statement's first word, in lowercase. It's empty unless there is exactly one
	// statement.
	Verb string

	// Forbidden is the uppercase first word of a statement that can't run inside the event's
	// transaction, usually because it would end that transaction. It's "" if there is none.
	Forbidden string

	// MayEnd is true if a statement may end the transaction, so that only the database can tell
	// whether it's still open.
	MayEnd bool

	// MayWrite is false if there are only queries, settings and savepoint statements.
	MayWrite bool

	// MayCall is true if a statement may call a function, which could write even if MayWrite is
	// false.
	MayCall bool

	// Writes is true if a statement is meant to change rows. Unlike MayWrite, it excludes unknown
	// verbs and DDL, which read-only code may need for a temporary table.
	Writes bool

	// CountsRows is true if there is exactly one statement, and it has changed nothing unless the
	// database says that it has affected or returned a row. Triggers aren't taken into account.
	CountsRows bool

	// SetsAutocommit is true if later statements on the connection may no longer commit
	// automatically.
	SetsAutocommit bool

	// Savepoints are the statements that set a savepoint, release it or roll back to it.
	Savepoints []Savepoint
}

// Savepoint describes a statement that sets, releases or rolls back to a savepoint.
type Savepoint struct {
	// Verb is "savepoint", "release" or "rollback".
	Verb string

	// Name is the savepoint's name, in lowercase and without quotes.
	Name string
}

// harmlessBeforeParen lists common keywords and built-in functions. Any other word before a
// parenthesis could be a user-defined function.
var harmlessBeforeParen = []string{
	"and", "any", "as", "avg", "coalesce", "count", "exists", "in", "max", "min", "not",
	"now", "on", "or", "sum", "using", "where",
}

// Effects returns the combined effects of the statements in text.
func (s Syntax) Effects(text string) Effects {
	if text == Unknown {
		return Effects{MayEnd: true, MayWrite: true, Writes: true}
	}

	lex := lexer{syntax: s, backslashEscapes: s == MySQL}
	effects := analyze(lex, text)

	// A session setting can change whether a backslash escapes a quote. Try the other
	// interpretation too, so that a COMMIT isn't mistaken for part of a string.
	if !effects.MayEnd && strings.Contains(text, `\`) {
		lex.backslashEscapes = !lex.backslashEscapes
		effects.MayEnd = analyze(lex, text).MayEnd
	}
	return effects
}

// MayLock reports whether a query in text may lock rows, as FOR UPDATE does, or a table that it
// creates with INTO. It's separate from [Syntax.Effects] so that only WithStatementRollback pays
// for it.
func (s Syntax) MayLock(text string) bool {
	lex := lexer{syntax: s, backslashEscapes: s == MySQL}
	for token := range lex.tokens(text) {
		if token == "for" || token == "into" {
			return true
		}
	}
	return false
}

// analyze splits text into statements and adds up their effects.
func analyze(lex lexer, text string) Effects {
	const typicalWordCount = 32

	var effects Effects
	current := make(statement, 0, typicalWordCount)
	statementCount := 0

	for token := range lex.tokens(text) {
		switch token {
		case "(":
			if len(current) > 0 && !slices.Contains(harmlessBeforeParen, current.lastWord()) {
				effects.MayCall = true
			}
		case ";":
			if current.hasOpenBody(lex.syntax) {
				current = append(current, token)
			} else if len(current) > 0 {
				effects.add(current, lex.syntax)
				statementCount++
				current = current[:0]
			}
		default:
			current = append(current, token)
		}
	}

	// A body that never closes may hide anything.
	if len(current) > 0 {
		effects.MayEnd, effects.MayWrite = true, true
	}
	if statementCount > 1 {
		effects.Verb = ""
		effects.CountsRows = false
	}
	return effects
}

// add merges the effects of one statement into e.
func (e *Effects) add(stmt statement, syntax Syntax) {
	e.Verb = stmt.verb()

	if stmt.isForbidden(syntax) {
		e.Forbidden = strings.ToUpper(stmt.verb())
	}

	// A statement such as CALL or EXECUTE runs code that we can't see.
	isOpaque := syntax == MySQL && !stmt.isPlainOnMySQL()

	e.MayEnd = e.MayEnd || isOpaque || stmt.endsTransaction()
	e.MayWrite = e.MayWrite || stmt.mayWrite()
	e.Writes = e.Writes || stmt.changesRows(syntax)
	e.CountsRows = stmt.countsRows()

	if stmt.hasVerb("set") && stmt.containsAny("autocommit") {
		e.SetsAutocommit = true
	}
	if stmt.hasVerb("savepoint", "release", "rollback") && !stmt.endsTransaction() {
		name := strings.Trim(stmt.lastWord(), quotes)
		e.Savepoints = append(e.Savepoints, Savepoint{Verb: stmt.verb(), Name: name})
	}
}
