package proxy

import (
	"regexp"
	"strings"
)

const (
	// libraryTablesPattern spells out the library's table names, because a service's own tables and
	// columns may start with "idempotency_" too.
	libraryTablesPattern = `idempotency_(claim|produced_message|call|failure|change|` +
		`parked(_name|_gate|_version)?|schema|(\w+_)?outbox(_lease|_delayed)?)`

	// libraryCallsPattern matches the library's statements that don't name a table. They set up a
	// session, read a claim's time, wait for standbys, lock an outbox or find the messages that have just moved to one.
	libraryCallsPattern = `'idempotency\.encoding'|` +
		`^select 0 \+ last_insert_id\(\) limit 1$|` +
		`pg_logical_emit_message\(true, 'idempotency'|` +
		`pg_try_advisory_xact_lock\(hashtextextended\(|` +
		`^select pg_advisory_xact_lock\(hashtextextended\(\$1, 0\)\)$|` +
		`^select last_insert_rowid\(\) - \? \+ 1,`
)

// The proxies see only SQL text, so these patterns tell who sent a statement and what it does.
var (
	libraryTableName = regexp.MustCompile(`(^|\.)` + libraryTablesPattern + `$`)

	librarySQL = regexp.MustCompile(`\b` + libraryTablesPattern + `\b|` + libraryCallsPattern)
	claimSQL   = regexp.MustCompile(`(?i)\binsert into \S*\bidempotency_claim\b`)

	// delaySQL matches a statement that stores a delayed message.
	delaySQL = regexp.MustCompile(`(?i)\binsert into \S*\bidempotency_(\w+_)?outbox_delayed\b`)

	// controlSQL matches a statement that starts by controlling the transaction or the session.
	controlSQL = regexp.MustCompile(`(?i)^(begin|start|commit|end|rollback|savepoint|release|pragma|set|do)\b`)

	// commitSQL matches a statement that ends with a commit. The optional suffix is what the
	// library sends on MySQL.
	commitSQL = regexp.MustCompile(`(?i)(^|; )(commit|end)( and no chain no release)?$`)

	selectSQL = regexp.MustCompile(`(?i)^select\b`)

	// readingSQL and writingSQL match anywhere in a statement, including a subquery or a DO block.
	readingSQL = regexp.MustCompile(`(?i)\b(select|call|perform)\b`)
	writingSQL = regexp.MustCompile(`(?i)\b(insert|update|delete|merge|replace)\b`)
)

// Statement is the SQL that a service sends in one round trip, which may be several commands.
type Statement struct {
	connID int
	Text   string

	// InHandler is true if any handler was running at the time.
	InHandler bool

	// InEventTx is true if the statement ran in an event's transaction, meaning one that has
	// inserted a claim.
	InEventTx bool

	// DuringEventTx is true if an event's transaction was open on any connection at the time.
	DuringEventTx bool

	// EndedEventTx is true if the statement committed or rolled back an event's transaction.
	EndedEventTx bool

	// Position is zero if the statement isn't worth a fault, because a crash after it would leave
	// the same state as a crash before it.
	Position Position

	// ErrorText is empty unless the statement failed.
	ErrorText string

	// Fault is the fault that was injected at this statement, if any.
	Fault FaultKind
}

// accessesServiceData reports whether the statement may read or write the service's rows, as
// opposed to controlling the session or doing the library's bookkeeping.
func (s Statement) accessesServiceData() bool {
	isControl := controlSQL.MatchString(s.Text)

	// The library sends nothing of its own accord while a handler has the transaction, so table
	// names don't matter here. A read or write may still follow a SET or hide inside a DO block.
	if s.InHandler && s.InEventTx {
		return !isControl || s.MayRead() || writingSQL.MatchString(s.Text)
	}
	return !isControl && !librarySQL.MatchString(s.Text)
}

// WritesOutsideEventTx reports whether the statement may be a write that no claim protects.
func (s Statement) WritesOutsideEventTx() bool {
	return !s.InEventTx && s.accessesServiceData() && !selectSQL.MatchString(s.Text)
}

// DelaysOutsideEventTx reports whether the statement stores a delayed message that would survive
// the rollback of the event in progress.
func (s Statement) DelaysOutsideEventTx() bool {
	return s.DuringEventTx && !s.InEventTx && delaySQL.MatchString(s.Text)
}

// IsFaultTarget reports whether a later run can inject a fault at the statement.
func (s Statement) IsFaultTarget() bool {
	return s.Position != (Position{})
}

// MayRead reports whether the statement may read rows, even if it's a write.
func (s Statement) MayRead() bool {
	return readingSQL.MatchString(s.Text)
}

func (s Statement) isCommit() bool {
	return commitSQL.MatchString(s.Text)
}

// FailedByItself reports whether the statement failed without an injected fault.
func (s Statement) FailedByItself() bool {
	return s.ErrorText != "" && s.Fault == FaultNone
}

// Summary returns a short form of the statement for findings and logs.
func (s Statement) Summary() string {
	const (
		maxLength = 100
		ellipsis  = "..."
	)

	if s.isCommit() {
		return "COMMIT"
	}
	if len(s.Text) <= maxLength {
		return s.Text
	}
	return strings.ToValidUTF8(s.Text[:maxLength-len(ellipsis)], "") + ellipsis
}

// IsLibraryTable reports whether a table belongs to the library rather than to the service.
func IsLibraryTable(name string) bool {
	return libraryTableName.MatchString(name)
}
