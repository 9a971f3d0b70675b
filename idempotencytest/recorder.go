package idempotencytest

import (
	"strings"
	"sync"
	"time"
)

// recorder keeps track of what one instance of the service sends to the database, and decides which
// statement gets the fault. A [pgProxy] or [proxyDriver] reports each connection and statement to
// it, and carries out the crash or SQL error.
type recorder struct {
	// crashService is for the proxy to call after a statement that's marked with [faultCrash].
	crashService func()

	// mu guards the remaining fields, and the statements and connections that they point to.
	mu sync.Mutex

	statements      []*statement
	conns           map[int]*connState
	settings        map[settingKey]settingValues
	runningHandlers int

	// firstFailed is the current handler's first statement that failed in the event's transaction.
	firstFailed *statement

	// These fields are set by startEvent.
	isRecording bool
	eventIndex  int
	fault       fault
	groupSizes  map[statementGroup]int
}

// sqlFailure describes a handler's statement that failed in the event's transaction. It's the zero
// value if none did.
type sqlFailure struct {
	statement *statement

	// abortedTx is true if the transaction was still aborted when the handler returned.
	abortedTx bool
}

// isHarmless reports whether the event can commit despite an error that the test didn't inject, as
// it can with WithStatementRollback.
func (f sqlFailure) isHarmless() bool {
	return !f.abortedTx && f.statement.failedByItself()
}

func newRecorder(crashService func()) *recorder {
	return &recorder{
		crashService: crashService,
		conns:        make(map[int]*connState),
		settings:     make(map[settingKey]settingValues),
	}
}

// startEvent attributes the statements that follow to the given event, and sets the fault to
// inject. Nothing is recorded before the first call, which leaves out the service's startup.
func (r *recorder) startEvent(eventIndex int, f fault) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.isRecording = true
	r.eventIndex = eventIndex
	r.fault = f
	r.groupSizes = make(map[statementGroup]int)
}

// statementStarted records a statement that's about to go to the database, and blocks while a
// [faultPause] delays it. It returns nil if the statement isn't recorded.
func (r *recorder) statementStarted(connID int, text string) *statement {
	text = strings.Join(strings.Fields(text), " ")

	// Drivers send these to prepare a statement or to check the connection.
	if text == "" || text == ";" || text == "-- ping" {
		return nil
	}

	r.mu.Lock()
	stmt := r.addStatementLocked(connID, text)
	f := r.fault
	r.mu.Unlock()

	if stmt != nil && stmt.fault == faultPause {
		close(f.paused)
		<-f.resume
	}
	return stmt
}

// addStatementLocked records a statement and marks it with the fault, if it's the fault's target.
// It returns nil before the first event, or if the connection is closed.
func (r *recorder) addStatementLocked(connID int, text string) *statement {
	conn := r.conns[connID]
	if !r.isRecording || conn == nil {
		return nil
	}
	conn.isBusy = true

	stmt := &statement{
		connID:        connID,
		text:          text,
		inHandler:     r.runningHandlers > 0,
		inEventTx:     conn.hasClaim,
		duringEventTx: r.hasOpenEventTxLocked(),
	}
	r.statements = append(r.statements, stmt)

	accessesData := stmt.accessesServiceData()
	if accessesData {
		conn.hasAccessedData = true
	}

	// A COMMIT is only worth a fault if it ends the event's transaction, or one in which a handler
	// has done work of its own.
	inHandlerTx := conn.hasAccessedData && stmt.inHandler
	isRelevantCommit := stmt.isCommit() && (conn.hasClaim || inHandlerTx)
	if accessesData || isRelevantCommit {
		stmt.position = r.nextPositionLocked(stmt)
		if stmt.position == r.fault.at {
			stmt.fault = r.fault.kind
		}
	}

	// A paused statement isn't timed, or it would be mistaken for one that's waiting for a lock.
	if accessesData && stmt.fault != faultPause {
		conn.executingSince = time.Now()
	}
	return stmt
}

func (r *recorder) nextPositionLocked(stmt *statement) position {
	group := statementGroup{eventIndex: r.eventIndex, inEventTx: stmt.inEventTx, isCommit: stmt.isCommit()}
	r.groupSizes[group]++
	return position{statementGroup: group, number: r.groupSizes[group]}
}

// statementFinished records the result of a statement and the connection's new status. stmt is what
// statementStarted returned, so it may be nil.
func (r *recorder) statementFinished(connID int, stmt *statement, status txStatus, errorText string) {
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

	stmt.errorText = errorText
	isHandlerFailure := errorText != "" && stmt.inHandler && stmt.inEventTx
	if isHandlerFailure && r.firstFailed == nil {
		r.firstFailed = stmt
	}

	if status == txIdle {
		stmt.endedEventTx = conn.hasClaim
		conn.hasClaim = false
		conn.hasAccessedData = false
	} else if claimSQL.MatchString(stmt.text) {
		conn.hasClaim = true
	}
}

// handlerStarted attributes statements to a handler until handlerReturned is called.
func (r *recorder) handlerStarted() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.runningHandlers++
	r.firstFailed = nil
}

// handlerReturned records the end of a handler call, and returns the handler's first failed
// statement.
func (r *recorder) handlerReturned() sqlFailure {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.runningHandlers--
	if r.firstFailed == nil {
		return sqlFailure{}
	}

	conn := r.conns[r.firstFailed.connID]
	return sqlFailure{statement: r.firstFailed, abortedTx: conn != nil && conn.status == txAborted}
}

// recorded returns copies of the statements so far.
func (r *recorder) recorded() []statement {
	r.mu.Lock()
	defer r.mu.Unlock()

	copies := make([]statement, len(r.statements))
	for i, stmt := range r.statements {
		copies[i] = *stmt
	}
	return copies
}
