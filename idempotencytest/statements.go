package idempotencytest

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// statements records what one start of a service sends to its database, below the driver. It can make one of them fail.
type statements struct {
	crash func()

	mu              sync.Mutex
	isRecording     bool
	all             []*statement
	conns           map[int]*connection
	runningHandlers int
	event           int
	counts          map[series]int
	fault           fault
	// failed is the handler's first statement that failed in the event's transaction.
	failed *statement
	// settings has the first and the latest value, by connection and name.
	settings map[string][2]string
}

// statement is what a service sends in one round trip.
type statement struct {
	conn int
	text string
	// inHandler is true if a handler was running.
	inHandler bool
	// inEvent is true in the transaction that holds the claim, and endedEvent if the statement ended it.
	inEvent, endedEvent bool
	// point is zero if a crash after the statement leaves the same as one before it.
	point crashPoint
	err   string
	fault trouble
}

// crashPoint finds a statement again in another run. Its text may have random values. Its index among all statements varies,
// because the library repeats slow claims and works in the background.
type crashPoint struct {
	series
	// number counts from 1.
	number int
}

// series is a group of statements that are counted together.
type series struct {
	event             int
	inEvent, isCommit bool
}

type connection struct {
	// status is I, T or E, as in PostgreSQL's protocol: idle, in a transaction, or in a failed one.
	status byte
	isBusy bool
	// hasClaim and hasWork describe the open transaction.
	hasClaim, hasWork bool
	// workSince is when the server got the work that it is executing, or zero.
	workSince time.Time
}

type trouble int

const (
	none trouble = iota
	// crashAfter ends the process once the database has executed the statement.
	crashAfter
	// sqlError returns an error instead of executing the statement.
	sqlError
	// hold delays the statement.
	hold
)

// fault is the trouble that a statement meets. For hold, reached is closed when it waits, and it goes on when release is.
type fault struct {
	at               crashPoint
	trouble          trouble
	reached, release chan struct{}
}

func newStatements(crash func()) *statements {
	return &statements{crash: crash, conns: make(map[int]*connection), settings: make(map[string][2]string)}
}

// record assigns the following statements to the event with that index.
func (s *statements) record(event int, f fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isRecording, s.event, s.fault, s.counts = true, event, f, make(map[series]int)
}

func (s *statements) opened(conn int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns[conn] = &connection{status: 'I', isBusy: true}
}

func (s *statements) closed(conn int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, conn)
}

// begin returns the statement with the trouble that it meets, or nil if it is not recorded.
func (s *statements) begin(conn int, text string) *statement {
	text = strings.Join(strings.Fields(text), " ")
	// Drivers send these to prepare a statement or to check the connection.
	if text == "" || text == ";" || text == "-- ping" {
		return nil
	}
	s.mu.Lock()
	c := s.conns[conn]
	if !s.isRecording || c == nil {
		s.mu.Unlock()
		return nil
	}
	c.isBusy = true
	st := &statement{conn: conn, text: text, inHandler: s.runningHandlers > 0, inEvent: c.hasClaim}
	s.all = append(s.all, st)
	isWork, isCommit := st.isWork(), commitSQL.MatchString(text)
	c.hasWork = c.hasWork || isWork
	f := s.fault
	if isWork || isCommit && (c.hasClaim || c.hasWork && st.inHandler) {
		in := series{s.event, st.inEvent, isCommit}
		s.counts[in]++
		if st.point = (crashPoint{in, s.counts[in]}); st.point == f.at {
			st.fault = f.trouble
		}
	}
	if isWork && st.fault != hold {
		c.workSince = time.Now()
	}
	s.mu.Unlock()
	if st.fault == hold {
		close(f.reached)
		<-f.release
	}
	return st
}

// end notes the status of the connection after a statement.
func (s *statements) end(conn int, st *statement, status byte, err string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.conns[conn]
	if c == nil {
		return
	}
	c.status, c.isBusy, c.workSince = status, false, time.Time{}
	if st == nil {
		return
	}
	st.err = err
	if err != "" && st.inHandler && st.inEvent && s.failed == nil {
		s.failed = st
	}
	switch {
	case status == 'I':
		st.endedEvent, c.hasClaim, c.hasWork = c.hasClaim, false, false
	case claimSQL.MatchString(st.text):
		c.hasClaim = true
	}
}

// set notes a setting of a session that the database reports.
func (s *statements) set(conn int, name, value string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := fmt.Sprint(conn, " ", name)
	values, isKnown := s.settings[key]
	if !isKnown {
		values[0] = value
	}
	values[1] = value
	s.settings[key] = values
}

// leftovers describes settings that have changed.
func (s *statements) leftovers() (found []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, values := range s.settings {
		if values[0] != values[1] {
			_, name, _ := strings.Cut(key, " ")
			found = append(found, fmt.Sprintf("the setting %s is still %q", name, values[1]))
		}
	}
	slices.Sort(found)
	return found
}

// enter notes that a handler begins.
func (s *statements) enter() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.runningHandlers++
	s.failed = nil
}

// leave notes that a handler has returned. It returns the statement that failed in the event's transaction, or nil, and
// whether that has aborted the transaction.
func (s *statements) leave() (failed *statement, isAborted bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.runningHandlers--
	if s.failed != nil {
		c := s.conns[s.failed.conn]
		isAborted = c != nil && c.status == 'E'
	}
	return s.failed, isAborted
}

// inEvent reports whether a transaction with a claim is open.
func (s *statements) inEvent() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		if c.hasClaim {
			return true
		}
	}
	return false
}

// isSlow reports whether the server has been executing a statement of the service for longer than the limit.
func (s *statements) isSlow(limit time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		if !c.workSince.IsZero() && time.Since(c.workSince) > limit {
			return true
		}
	}
	return false
}

// settle waits until no statement and no transaction has been under way for a while.
func (s *statements) settle(quiet time.Duration) {
	deadline := time.After(3 * time.Second)
	ticker := time.NewTicker(time.Millisecond)
	defer ticker.Stop()
	count, since := -1, time.Now()
	for {
		if now, isIdle := s.state(); !isIdle || now != count {
			count, since = now, time.Now()
		} else if time.Since(since) >= quiet {
			return
		}
		select {
		case <-ticker.C:
		case <-deadline:
			return
		}
	}
}

func (s *statements) state() (count int, isIdle bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		if c.isBusy || c.status != 'I' {
			return len(s.all), false
		}
	}
	return len(s.all), true
}

// list returns the statements so far.
func (s *statements) list() []statement {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]statement, len(s.all))
	for i, st := range s.all {
		list[i] = *st
	}
	return list
}
