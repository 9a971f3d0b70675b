package proxy

// Fault is a disruption to inject at one statement. The zero value injects nothing.
type Fault struct {
	Kind FaultKind
	At   Position

	// For FaultPause, the recorder closes Paused when the statement arrives, and delays the
	// statement until Resume is closed.
	Paused chan struct{}
	Resume chan struct{}
}

// IsCrashAtEventCommit reports whether the fault is a crash right after an event's COMMIT.
func (f Fault) IsCrashAtEventCommit() bool {
	return f.Kind == FaultCrash && f.At.inEventTx && f.At.isCommit
}

// FaultKind says what a [Fault] does to its statement.
type FaultKind int

const (
	// FaultNone leaves the statement alone.
	FaultNone FaultKind = iota

	// FaultCrash crashes the service once the database has executed the statement.
	FaultCrash

	// FaultSQLError returns an error instead of executing the statement.
	FaultSQLError

	// FaultPause delays the statement so that another event can run first.
	FaultPause
)

// Position identifies the same statement across runs, such as "the second statement in the first
// event's transaction".
//
// The SQL text can't do that, because it may contain random values. Nor can an index among all
// statements, because the library repeats slow claims and also works in the background.
type Position struct {
	statementGroup

	// number counts from 1 within the group.
	number int
}

// statementGroup is a set of statements that are numbered together.
type statementGroup struct {
	EventIndex int
	inEventTx  bool
	isCommit   bool
}
