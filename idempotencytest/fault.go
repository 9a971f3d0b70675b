package idempotencytest

// fault is a disruption to inject at one statement. The zero value injects nothing.
type fault struct {
	kind faultKind
	at   position

	// For faultPause, the recorder closes paused when the statement arrives, and delays the
	// statement until resume is closed.
	paused chan struct{}
	resume chan struct{}
}

func (f fault) isCrashAtEventCommit() bool {
	return f.kind == faultCrash && f.at.inEventTx && f.at.isCommit
}

// faultKind says what a [fault] does to its statement.
type faultKind int

const (
	faultNone faultKind = iota

	// faultCrash crashes the service once the database has executed the statement.
	faultCrash

	// faultSQLError returns an error instead of executing the statement.
	faultSQLError

	// faultPause delays the statement so that another event can run first.
	faultPause
)

// position identifies the same statement across runs, such as "the second statement in the first
// event's transaction".
//
// The SQL text can't do that, because it may contain random values. Nor can an index among all
// statements, because the library repeats slow claims and also works in the background.
type position struct {
	statementGroup

	// number counts from 1 within the group.
	number int
}

// statementGroup is a set of statements that are numbered together.
type statementGroup struct {
	eventIndex int
	inEventTx  bool
	isCommit   bool
}
