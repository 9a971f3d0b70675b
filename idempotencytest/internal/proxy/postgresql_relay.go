package proxy

import (
	"net"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5/pgproto3"
)

// pgInjectedErrorSQL replaces a statement that's meant to fail. The server raises the error, so it
// aborts the transaction just as a real lock timeout would.
const pgInjectedErrorSQL = `do $$ begin raise exception 'idempotencytest: simulated database error' using errcode = 'lock_not_available'; end $$`

// pgRelay forwards the traffic of one connection through a [PostgreSQL].
//
// A request ends with a Query or Sync message, and its response ends with ReadyForQuery. The relay
// reports each such round trip to the recorder as one [Statement].
type pgRelay struct {
	recorder *Recorder
	connID   int
	client   net.Conn
	server   net.Conn

	// mu guards pending.
	mu sync.Mutex

	// pending lists the requests that await a response, oldest first. An entry is nil if the
	// request isn't recorded.
	pending []*Statement
}

// run forwards in both directions. Whichever direction ends first closes the socket that the other
// is reading.
func (r *pgRelay) run(backend *pgproto3.Backend) {
	var responses sync.WaitGroup
	responses.Go(func() {
		r.forwardResponses()
		_ = r.client.Close()
	})

	r.forwardRequests(backend)
	_ = r.server.Close()

	responses.Wait()
}

func (r *pgRelay) forwardRequests(backend *pgproto3.Backend) {
	var request []byte
	queries := &pgQueryTracker{
		sqlByStatement: make(map[string]string),
		sqlByPortal:    make(map[string]string),
	}

	for {
		msg, err := backend.Receive()
		if err != nil {
			return
		}
		request, err = msg.Encode(request)
		if err != nil {
			return
		}
		queries.track(msg)

		switch msg.(type) {
		case *pgproto3.Parse, *pgproto3.Bind, *pgproto3.Execute, *pgproto3.Describe, *pgproto3.Close:
			// Buffer these until the request is complete, since a fault may pause or replace all of
			// it.
			continue

		case *pgproto3.Query, *pgproto3.Sync:
			request, err = r.startStatement(queries.takeExecuted(), request)
			if err != nil {
				return
			}
		}

		if _, err := r.server.Write(request); err != nil {
			return
		}
		request = request[:0]
	}
}

// startStatement records a complete request, and returns the bytes to send to the server for it.
func (r *pgRelay) startStatement(text string, request []byte) ([]byte, error) {
	stmt := r.recorder.statementStarted(r.connID, text)

	r.mu.Lock()
	r.pending = append(r.pending, stmt)
	r.mu.Unlock()

	if stmt != nil && stmt.Fault == FaultSQLError {
		replacement := &pgproto3.Query{String: pgInjectedErrorSQL}
		return replacement.Encode(nil)
	}
	return request, nil
}

func (r *pgRelay) forwardResponses() {
	frontend := pgproto3.NewFrontend(r.server, r.server)
	var response []byte
	var errorText string

	for {
		msg, err := frontend.Receive()
		if err != nil {
			return
		}

		stmt, isComplete := r.matchResponse(msg)
		switch m := msg.(type) {
		case *pgproto3.ErrorResponse:
			errorText = m.Message
		case *pgproto3.ParameterStatus:
			r.recorder.settingReported(r.connID, m.Name, m.Value)
		case *pgproto3.ReadyForQuery:
			r.recorder.statementFinished(r.connID, stmt, txStatus(m.TxStatus), errorText)
			errorText = ""
		}

		// In a crash, the server finishes the statement but the service sees none of the response.
		if stmt != nil && stmt.Fault == FaultCrash {
			if !isComplete {
				continue
			}
			r.recorder.crashService()
			return
		}

		response, err = msg.Encode(response)
		if err != nil {
			return
		}

		// Messages that arrived together go out in one write.
		if frontend.ReadBufferLen() > 0 {
			continue
		}
		if _, err := r.client.Write(response); err != nil {
			return
		}
		response = response[:0]
	}
}

// matchResponse returns the statement that msg responds to. If msg completes the response, the
// statement is no longer pending.
func (r *pgRelay) matchResponse(msg pgproto3.BackendMessage) (stmt *Statement, isComplete bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if len(r.pending) == 0 {
		return nil, false
	}

	stmt = r.pending[0]
	_, isComplete = msg.(*pgproto3.ReadyForQuery)
	if isComplete {
		r.pending = r.pending[1:]
	}
	return stmt, isComplete
}

// pgQueryTracker works out which SQL a client is executing. In the extended protocol, an Execute
// message only names a portal, which is bound to a statement that may have been prepared long
// before.
type pgQueryTracker struct {
	sqlByStatement map[string]string
	sqlByPortal    map[string]string
	executed       []string
}

func (t *pgQueryTracker) track(msg pgproto3.FrontendMessage) {
	switch m := msg.(type) {
	case *pgproto3.Parse:
		t.sqlByStatement[m.Name] = m.Query
	case *pgproto3.Bind:
		t.sqlByPortal[m.DestinationPortal] = t.sqlByStatement[m.PreparedStatement]
	case *pgproto3.Execute:
		t.executed = append(t.executed, t.sqlByPortal[m.Portal])
	case *pgproto3.Query:
		t.executed = append(t.executed, m.String)
	}
}

// takeExecuted returns the SQL that the client has asked to execute since the previous call.
func (t *pgQueryTracker) takeExecuted() string {
	text := strings.Join(t.executed, "; ")
	t.executed = nil
	return text
}
