package idempotencytest

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// wire stands between one start of a service and PostgreSQL. It logs in for the service, so the service needs neither a
// password nor TLS.
type wire struct {
	listener   net.Listener
	config     *pgconn.Config
	statements *statements
	ctx        context.Context //nolint:containedctx // It ends all connections.
	cancel     context.CancelFunc
	conns      sync.WaitGroup
}

func newWire(config *pgconn.Config, s *statements) (*wire, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	w := &wire{listener: listener, config: config, statements: s}
	w.ctx, w.cancel = context.WithCancel(context.Background())
	w.conns.Go(func() {
		for n := 1; ; n++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			w.conns.Go(func() { w.serve(n, client) })
		}
	})
	return w, nil
}

// close cuts all connections.
func (w *wire) close() {
	_ = w.listener.Close()
	w.cancel()
}

// serve passes on requests and answers of one connection.
func (w *wire) serve(n int, client net.Conn) {
	defer func() { _ = client.Close() }()
	defer context.AfterFunc(w.ctx, func() { _ = client.Close() })()
	// The connection counts as busy during the login.
	w.statements.opened(n)
	defer w.statements.closed(n)
	backend := pgproto3.NewBackend(client, client)
	first, err := backend.ReceiveStartupMessage()
	if err != nil {
		return
	}
	startup, ok := first.(*pgproto3.StartupMessage)
	// Any other message is a cancel request, after which the client closes its connection.
	if !ok {
		return
	}
	server, err := w.connect(n, backend, startup.Parameters)
	if err != nil {
		return
	}
	defer func() { _ = server.Close() }()
	defer context.AfterFunc(w.ctx, func() { _ = server.Close() })()
	w.statements.end(n, nil, 'I', "")

	c := &wireConn{wire: w, n: n, client: client, server: server}
	var answers sync.WaitGroup
	answers.Go(func() {
		c.passAnswers()
		_ = client.Close()
	})
	c.passRequests(backend)
	_ = server.Close()
	answers.Wait()
}

// connect connects to the server with the service's parameters.
func (w *wire) connect(n int, backend *pgproto3.Backend, parameters map[string]string) (net.Conn, error) {
	config := w.config.Copy()
	for name, value := range parameters {
		if name != "user" && name != "database" {
			config.RuntimeParams[name] = value
		}
	}
	conn, err := pgconn.ConnectConfig(w.ctx, config)
	if err == nil {
		err = conn.SyncConn(w.ctx)
	}
	if err != nil {
		refusal := &pgproto3.ErrorResponse{Severity: "FATAL", Code: "08006", Message: err.Error()}
		if cause := (*pgconn.PgError)(nil); errors.As(err, &cause) {
			refusal.Code, refusal.Message = cause.Code, cause.Message
		}
		backend.Send(refusal)
		return nil, errors.Join(err, backend.Flush())
	}
	server, err := conn.Hijack()
	if err != nil {
		return nil, err
	}
	backend.Send(&pgproto3.AuthenticationOk{})
	for name, value := range server.ParameterStatuses {
		w.statements.set(n, name, value)
		backend.Send(&pgproto3.ParameterStatus{Name: name, Value: value})
	}
	backend.Send(&pgproto3.BackendKeyData{ProcessID: server.PID, SecretKey: server.SecretKey})
	backend.Send(&pgproto3.ReadyForQuery{TxStatus: server.TxStatus})
	return server.Conn, backend.Flush()
}

type wireConn struct {
	wire           *wire
	n              int
	client, server net.Conn

	mu sync.Mutex
	// pending has the statements that await their answers. Unrecorded ones are nil.
	pending []*statement
}

// failingSQL is executed in the place of a statement that fails. Its code is that of a lock timeout.
const failingSQL = `do $$ begin raise exception 'a fault of this test' using errcode = 'lock_not_available'; end $$`

func (c *wireConn) passRequests(backend *pgproto3.Backend) {
	// A request ends with Sync or Query, which the server answers with ReadyForQuery.
	var request []byte
	var texts []string
	prepared, portals := make(map[string]string), make(map[string]string)
	for {
		msg, err := backend.Receive()
		if err != nil {
			return
		}
		if request, err = msg.Encode(request); err != nil {
			return
		}
		switch m := msg.(type) {
		case *pgproto3.Parse:
			prepared[m.Name] = m.Query
			continue
		case *pgproto3.Bind:
			portals[m.DestinationPortal] = prepared[m.PreparedStatement]
			continue
		case *pgproto3.Execute:
			texts = append(texts, portals[m.Portal])
			continue
		case *pgproto3.Describe, *pgproto3.Close:
			continue
		case *pgproto3.Query:
			texts = append(texts, m.String)
		}
		switch msg.(type) {
		case *pgproto3.Query, *pgproto3.Sync:
			st := c.wire.statements.begin(c.n, strings.Join(texts, "; "))
			texts = nil
			c.mu.Lock()
			c.pending = append(c.pending, st)
			c.mu.Unlock()
			if st != nil && st.fault == sqlError {
				if request, err = (&pgproto3.Query{String: failingSQL}).Encode(nil); err != nil {
					return
				}
			}
		}
		if _, err := c.server.Write(request); err != nil {
			return
		}
		request = request[:0]
	}
}

func (c *wireConn) passAnswers() {
	frontend := pgproto3.NewFrontend(c.server, c.server)
	var answer []byte
	failure := ""
	for {
		msg, err := frontend.Receive()
		if err != nil {
			return
		}
		st, isEnd := c.answered(msg)
		switch m := msg.(type) {
		case *pgproto3.ErrorResponse:
			failure = m.Message
		case *pgproto3.ParameterStatus:
			c.wire.statements.set(c.n, m.Name, m.Value)
		case *pgproto3.ReadyForQuery:
			c.wire.statements.end(c.n, st, m.TxStatus, failure)
			failure = ""
		}
		if st != nil && st.fault == crashAfter {
			if !isEnd {
				continue
			}
			c.wire.statements.crash()
			return
		}
		if answer, err = msg.Encode(answer); err != nil {
			return
		}
		// Messages that arrived together go out in one write.
		if frontend.ReadBufferLen() > 0 {
			continue
		}
		if _, err := c.client.Write(answer); err != nil {
			return
		}
		answer = answer[:0]
	}
}

// answered returns the statement that msg belongs to, and whether msg completes its answer.
func (c *wireConn) answered(msg pgproto3.BackendMessage) (st *statement, isEnd bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.pending) == 0 {
		return nil, false
	}
	st = c.pending[0]
	if _, isEnd = msg.(*pgproto3.ReadyForQuery); isEnd {
		c.pending = c.pending[1:]
	}
	return st, isEnd
}
