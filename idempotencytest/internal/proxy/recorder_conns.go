package proxy

import (
	"fmt"
	"slices"
	"time"
)

// quietTimeout limits the wait for a service that never stops using the database.
const quietTimeout = 3 * time.Second

// connState is what a [Recorder] knows about one of the service's connections.
type connState struct {
	status txStatus

	// isBusy is true while the connection is logging in or waiting for a statement's result.
	isBusy bool

	// hasClaim is true if the open transaction has inserted a claim, which makes it an event's
	// transaction.
	hasClaim bool

	// hasAccessedData is true if the open transaction may have read or written the service's rows.
	hasAccessedData bool

	// executingSince is when the current statement was sent. It's zero unless the server is working
	// on the service's rows.
	executingSince time.Time
}

// txStatus is a connection's transaction status. The values come from PostgreSQL's wire protocol.
type txStatus byte

const (
	txIdle    txStatus = 'I'
	txOpen    txStatus = 'T'
	txAborted txStatus = 'E'
)

// connOpened adds a connection, which counts as busy until connReady is called.
func (r *Recorder) connOpened(connID int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.conns[connID] = &connState{status: txIdle, isBusy: true}
}

// connReady records that a connection has finished logging in. That leaves it idle, just like the
// end of a statement that isn't recorded.
func (r *Recorder) connReady(connID int) {
	r.statementFinished(connID, nil, txIdle, "")
}

func (r *Recorder) connClosed(connID int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	delete(r.conns, connID)
}

// HasOpenEventTx reports whether any connection is in an event's transaction.
func (r *Recorder) HasOpenEventTx() bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.hasOpenEventTxLocked()
}

func (r *Recorder) hasOpenEventTxLocked() bool {
	for _, conn := range r.conns {
		if conn.hasClaim {
			return true
		}
	}
	return false
}

// HasSlowStatement reports whether the server has been executing one of the service's statements
// for longer than threshold.
func (r *Recorder) HasSlowStatement(threshold time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, conn := range r.conns {
		if !conn.executingSince.IsZero() && time.Since(conn.executingSince) > threshold {
			return true
		}
	}
	return false
}

// WaitUntilQuiet waits until no statement or transaction has been in progress for the given period,
// or until [quietTimeout] has passed.
func (r *Recorder) WaitUntilQuiet(period time.Duration) {
	deadline := time.After(quietTimeout)
	ticker := time.NewTicker(time.Millisecond)
	defer ticker.Stop()

	// The count reveals statements that start and finish between two ticks.
	lastCount := -1
	lastActive := time.Now()

	for {
		count, isIdle := r.activity()
		if !isIdle || count != lastCount {
			lastCount = count
			lastActive = time.Now()
		} else if time.Since(lastActive) >= period {
			return
		}

		select {
		case <-ticker.C:
		case <-deadline:
			return
		}
	}
}

func (r *Recorder) activity() (statementCount int, isIdle bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, conn := range r.conns {
		if conn.isBusy || conn.status != txIdle {
			return len(r.statements), false
		}
	}
	return len(r.statements), true
}

// settingKey identifies a session setting on one connection.
type settingKey struct {
	connID int
	name   string
}

type settingValues struct {
	initial string
	current string
}

// settingReported records the value of a session setting. PostgreSQL reports some settings at login
// and again whenever they change.
func (r *Recorder) settingReported(connID int, name, value string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	key := settingKey{connID: connID, name: name}
	values, isKnown := r.settings[key]
	if !isKnown {
		values.initial = value
	}
	values.current = value
	r.settings[key] = values
}

// ChangedSettings describes the session settings that no longer have their initial value.
func (r *Recorder) ChangedSettings() []string {
	r.mu.Lock()
	defer r.mu.Unlock()

	var changed []string
	for key, values := range r.settings {
		if values.current != values.initial {
			changed = append(changed, fmt.Sprintf("the setting %s is still %q", key.name, values.current))
		}
	}
	slices.Sort(changed)
	return changed
}
