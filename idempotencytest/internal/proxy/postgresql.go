package proxy

import (
	"context"
	"errors"
	"net"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// pgConnectionFailure is the SQLSTATE for connection_failure.
const pgConnectionFailure = "08006"

// PostgreSQL is a TCP proxy between one instance of the service and PostgreSQL. It speaks the wire
// protocol, so it can record statements and inject faults whichever driver the service uses. It
// also logs in on the service's behalf, so the service needs neither a password nor TLS.
//
// After an I/O error, the proxy just closes the connection, and leaves the reporting to the
// service's driver.
type PostgreSQL struct {
	listener net.Listener
	config   *pgconn.Config
	recorder *Recorder

	ctx    context.Context //nolint:containedctx // Canceling it closes all connections.
	cancel context.CancelFunc
}

// StartPostgreSQL starts a proxy on a local port for the database that config names.
func StartPostgreSQL(config *pgconn.Config, rec *Recorder) (*PostgreSQL, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}

	p := &PostgreSQL{listener: listener, config: config, recorder: rec}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	go p.acceptLoop()
	return p, nil
}

// Addr returns the host and port for the service to connect to.
func (p *PostgreSQL) Addr() string {
	return p.listener.Addr().String()
}

// Close drops all connections. It can't wait for the proxy's goroutines, because a simulated crash
// calls it from one of them.
func (p *PostgreSQL) Close() {
	_ = p.listener.Close()
	p.cancel()
}

func (p *PostgreSQL) acceptLoop() {
	for connID := 1; ; connID++ {
		client, err := p.listener.Accept()
		if err != nil {
			return
		}
		go p.serve(connID, client)
	}
}

// serve handles one of the service's connections until either side or the proxy is closed.
func (p *PostgreSQL) serve(connID int, client net.Conn) {
	closeClient := p.closeWithProxy(client)
	defer closeClient()

	p.recorder.connOpened(connID)
	defer p.recorder.connClosed(connID)

	backend := pgproto3.NewBackend(client, client)
	first, err := backend.ReceiveStartupMessage()
	if err != nil {
		return
	}
	startup, ok := first.(*pgproto3.StartupMessage)
	if !ok {
		// Any other message is a cancel request, after which the client closes its connection
		// anyway.
		return
	}

	server, err := p.logIn(connID, backend, startup.Parameters)
	if err != nil {
		return
	}
	closeServer := p.closeWithProxy(server)
	defer closeServer()

	p.recorder.connReady(connID)

	relay := &pgRelay{recorder: p.recorder, connID: connID, client: client, server: server}
	relay.run(backend)
}

// closeWithProxy arranges for conn to be closed when the proxy is. The returned function closes it
// sooner.
func (p *PostgreSQL) closeWithProxy(conn net.Conn) func() {
	stop := context.AfterFunc(p.ctx, func() { _ = conn.Close() })
	return func() {
		stop()
		_ = conn.Close()
	}
}

// logIn connects to the server, completes the client's handshake and returns the server's socket.
func (p *PostgreSQL) logIn(connID int, backend *pgproto3.Backend, params map[string]string) (net.Conn, error) {
	conn, err := p.connect(params)
	if err != nil {
		backend.Send(loginErrorResponse(err))
		return nil, errors.Join(err, backend.Flush())
	}

	server, err := conn.Hijack()
	if err != nil {
		return nil, err
	}

	backend.Send(&pgproto3.AuthenticationOk{})
	for name, value := range server.ParameterStatuses {
		p.recorder.settingReported(connID, name, value)
		backend.Send(&pgproto3.ParameterStatus{Name: name, Value: value})
	}
	backend.Send(&pgproto3.BackendKeyData{ProcessID: server.PID, SecretKey: server.SecretKey})
	backend.Send(&pgproto3.ReadyForQuery{TxStatus: server.TxStatus})
	return server.Conn, backend.Flush()
}

// connect opens a connection with the client's startup parameters, and prepares it for hijacking.
func (p *PostgreSQL) connect(params map[string]string) (*pgconn.PgConn, error) {
	config := p.config.Copy()
	for name, value := range params {
		if name != "user" && name != "database" {
			config.RuntimeParams[name] = value
		}
	}

	conn, err := pgconn.ConnectConfig(p.ctx, config)
	if err != nil {
		return nil, err
	}
	if err := conn.SyncConn(p.ctx); err != nil {
		return nil, err
	}
	return conn, nil
}

// loginErrorResponse tells the client why the proxy couldn't connect, in the server's own words if
// possible.
func loginErrorResponse(err error) *pgproto3.ErrorResponse {
	response := &pgproto3.ErrorResponse{Severity: "FATAL", Code: pgConnectionFailure, Message: err.Error()}

	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		response.Code = pgErr.Code
		response.Message = pgErr.Message
	}
	return response
}
