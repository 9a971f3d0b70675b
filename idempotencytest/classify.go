package idempotencytest

import (
	"regexp"
	"strings"
)

// libraryTables has exact names, because tables and columns of a service may begin with "idempotency_" as well.
const libraryTables = `idempotency_(claim|produced_message|call|failure|change|parked(_name|_gate|_version)?|schema|(\w+_)?outbox(_lease)?)`

// libraryCalls matches the library's statements that name no table. They prepare a session, wait for standbys or lock an outbox.
const libraryCalls = `'idempotency\.encoding'|pg_logical_emit_message\(true, 'idempotency'|pg_try_advisory_xact_lock\(hashtextextended\(`

var (
	libraryTable = regexp.MustCompile(`(^|\.)` + libraryTables + `$`)
	librarySQL   = regexp.MustCompile(`\b` + libraryTables + `\b|` + libraryCalls)
	claimSQL     = regexp.MustCompile(`(?i)\binsert into \S*\bidempotency_claim\b`)
	controlSQL   = regexp.MustCompile(`(?i)^(begin|start|commit|end|rollback|savepoint|release|pragma|set|do)\b`)
	commitSQL    = regexp.MustCompile(`(?i)(^|; )(commit|end)( and no chain no release)?$`)
	selectSQL    = regexp.MustCompile(`(?i)^select\b`)
	readingSQL   = regexp.MustCompile(`(?i)\b(select|call|perform)\b`)
	writingSQL   = regexp.MustCompile(`(?i)\b(insert|update|delete|merge|replace)\b`)
)

// isWork reports whether the statement may read or write rows for the service.
func (s statement) isWork() bool {
	// The library sends nothing of its own accord here, so names do not matter. Work may follow a SET, or be inside a DO.
	if s.inHandler && s.inEvent {
		return !controlSQL.MatchString(s.text) || readingSQL.MatchString(s.text) || writingSQL.MatchString(s.text)
	}
	return !controlSQL.MatchString(s.text) && !librarySQL.MatchString(s.text)
}

// writesOutside reports whether the statement may write outside the event's transaction.
func (s statement) writesOutside() bool {
	return !s.inEvent && s.isWork() && !selectSQL.MatchString(s.text)
}

func (s statement) mentions(table string) bool {
	return strings.Contains(s.text, withoutSchema(table))
}

func withoutSchema(table string) string { return table[strings.LastIndex(table, ".")+1:] }
