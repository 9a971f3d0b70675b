// Package proxy stands between the service under test and its database, where it records each
// statement so that a test can inject a fault at an exact point. Start reading at [Recorder].
package proxy

import (
	"strings"
	"sync"
	"time"
)

// Recorder keeps track of what one instance of the service sends to the database, and decides which
// statement gets the fault. A [PostgreSQL] or [Driver] reports each connection and statement to
// it, and carries out the crash or SQL error.
type Recorder struct {
	// crashService is for the proxy to call after a statement that's marked with [FaultCrash].
	crashService func()

	// mu guards the remaining fields, and the statements and connections that they point to.
	mu sync.Mutex

	statements      []*Statement
	conns           map[int]*connState
	settings        map[settingKey]settingValues
	runningHandlers int

	// firstFailed is the current handler's first statement that failed in the event's transaction.
	firstFailed *Statement

	// These fields are set by StartEvent.
	isRecording bool
	eventIndex  int
	fault       Fault
	groupSizes  map[statementGroup]int
}

// SQLFailure describes a handler's statement that failed in the event's transaction. It's the zero
// value if none did.
type SQLFailure struct {
	Statement *Statement

	// AbortedTx is true if the transaction was still aborted when the handler returned.
	AbortedTx bool
}

// IsHarmless reports whether the event can commit despite an error that the test didn't inject, as
// it can with WithStatementRollback.
func (f SQLFailure) IsHarmless() bool {
	return !f.AbortedTx && f.Statement.FailedByItself()
}

// NewRecorder returns a recorder whose proxy calls crashService to carry out a [FaultCrash].
func NewRecorder(crashService func()) *Recorder {
	return &Recorder{
		crashService: crashService,
		conns:        make(map[int]*connState),
		settings:     make(map[settingKey]settingValues),
	}
}

// StartEvent attributes the statements that follow to the given event, and sets the fault to
// inject. Nothing is recorded before the first call, which leaves out the service's startup.
func (r *Recorder) StartEvent(eventIndex int, f Fault) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.isRecording = true
	r.eventIndex = eventIndex
	r.fault = f
	r.groupSizes = make(map[statementGroup]int)
}

// statementStarted records a statement that's about to go to the database, and blocks while a
// [FaultPause] delays it. It returns nil if the statement isn't recorded.
func (r *Recorder) statementStarted(connID int, text string) *Statement {
	text = strings.Join(strings.Fields(text), " ")

	// Drivers send these to prepare a statement or to check the connection.
	if text == "" || text == ";" || text == "-- ping" {
		return nil
	}

	r.mu.Lock()
	stmt := r.addStatementLocked(connID, text)
	f := r.fault
	r.mu.Unlock()

	if stmt != nil && stmt.Fault == FaultPause {
		close(f.Paused)
		<-f.Resume
	}
	return stmt
}

// addStatementLocked records a statement and marks it with the fault, if it's the fault's target.
// It returns nil before the first event, or if the connection is closed.
func (r *Recorder) addStatementLocked(connID int, text string) *Statement {
	conn := r.conns[connID]
	if !r.isRecording || conn == nil {
		return nil
	}
	conn.isBusy = true

	stmt := &Statement{
		connID:        connID,
		Text:          text,
		InHandler:     r.runningHandlers > 0,
		InEventTx:     conn.hasClaim,
		DuringEventTx: r.hasOpenEventTxLocked(),
	}
	r.statements = append(r.statements, stmt)

	accessesData := stmt.accessesServiceData()
	if accessesData {
		conn.hasAccessedData = true
	}

	// A COMMIT is only worth a fault if it ends the event's transaction, or one in which a handler
	// has done work of its own.
	inHandlerTx := conn.hasAccessedData && stmt.InHandler
	isRelevantCommit := stmt.isCommit() && (conn.hasClaim || inHandlerTx)
	if accessesData || isRelevantCommit {
		stmt.Position = r.nextPositionLocked(stmt)
		if stmt.Position == r.fault.At {
			stmt.Fault = r.fault.Kind
		}
	}

	// A paused statement isn't timed, or it would be mistaken for one that's waiting for a lock.
	if accessesData && stmt.Fault != FaultPause {
		conn.executingSince = time.Now()
	}
	return stmt
}

func (r *Recorder) nextPositionLocked(stmt *Statement) Position {
	group := statementGroup{EventIndex: r.eventIndex, inEventTx: stmt.InEventTx, isCommit: stmt.isCommit()}
	r.groupSizes[group]++
	return Position{statementGroup: group, number: r.groupSizes[group]}
}

// statementFinished records the result of a statement and the connection's new status. stmt is what
// statementStarted returned, so it may be nil.
func (r *Recorder) statementFinished(connID int, stmt *Statement, status txStatus, errorText string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	conn := r.conns[connID]
	if conn == nil {
		return
	}
	conn.status = status
	conn.isBusy = false
	conn.executingSince = time.Time{}

	if stmt == nil {
		return
	}

	stmt.ErrorText = errorText
	isHandlerFailure := errorText != "" && stmt.InHandler && stmt.InEventTx
	if isHandlerFailure && r.firstFailed == nil {
		r.firstFailed = stmt
	}

	if status == txIdle {
		stmt.EndedEventTx = conn.hasClaim
		conn.hasClaim = false
		conn.hasAccessedData = false
	} else if claimSQL.MatchString(stmt.Text) {
		conn.hasClaim = true
	}
}

// HandlerStarted attributes statements to a handler until HandlerReturned is called.
func (r *Recorder) HandlerStarted() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.runningHandlers++
	r.firstFailed = nil
}

// HandlerReturned records the end of a handler call, and returns the handler's first failed
// statement.
func (r *Recorder) HandlerReturned() SQLFailure {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.runningHandlers--
	if r.firstFailed == nil {
		return SQLFailure{}
	}

	conn := r.conns[r.firstFailed.connID]
	return SQLFailure{Statement: r.firstFailed, AbortedTx: conn != nil && conn.status == txAborted}
}

// Recorded returns copies of the statements so far.
func (r *Recorder) Recorded() []Statement {
	r.mu.Lock()
	defer r.mu.Unlock()

	copies := make([]Statement, len(r.statements))
	for i, stmt := range r.statements {
		copies[i] = *stmt
	}
	return copies
}
