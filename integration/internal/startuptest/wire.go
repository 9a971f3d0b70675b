package startuptest

import (
	"context"
	"encoding/binary"
	"net"
	"regexp"
	"sync"

	"github.com/watermill-idempotency/idempotency/internal/testkit/nettest"
)

// fault is what happens to a round trip.
type fault string

const (
	cut              fault = "Cut"
	outage           fault = "Outage" // cuts all connections and refuses new ones
	termination      fault = "Termination"
	statementTimeout fault = "StatementTimeout"
	lockTimeout      fault = "LockTimeout"
)

// These statements are sent in place of the client's, so the error and the state that it leaves the
// session in both come from the real server.
var (
	postgreSQLFaults = map[fault]string{
		termination:      "perform pg_terminate_backend(pg_backend_pid()), pg_sleep(60)",
		statementTimeout: "raise query_canceled",
		lockTimeout:      "raise lock_not_available",
	}
	mySQLFaults = map[fault]string{
		termination:      "kill connection_id()",
		statementTimeout: "signal sqlstate '70100' set mysql_errno = 1969",
		lockTimeout:      "signal sqlstate 'HY000' set mysql_errno = 1205",
	}
)

// endsTx matches the statements that can't time out and leave their transaction open.
var endsTx = regexp.MustCompile(`(?i)^(commit|rollback)`)

// wire makes connections whose round trips can fail. It reads the protocol, so TLS must be off.
type wire struct {
	network nettest.Network
	isMySQL bool
	fault   fault

	mu sync.Mutex
	// strikes chooses the requests that fail. While it's nil, none do.
	strikes func(request []byte) bool
	// struck is the last request that failed.
	struck string
}

func (w *wire) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := w.network.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return faultyConn{conn, w}, nil
}

// during runs fn while the chosen requests fail, and returns the last of them.
func (w *wire) during(strikes func(request []byte) bool, fn func()) string {
	w.mu.Lock()
	w.strikes = strikes
	w.mu.Unlock()

	fn()

	w.mu.Lock()
	defer w.mu.Unlock()
	w.strikes = nil
	return w.struck
}

// repair ends the faults early.
func (w *wire) repair() {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.strikes = nil
	w.network.Up()
}

func (w *wire) shouldFail(request []byte) bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.strikes == nil || !w.canFail(request) || !w.strikes(request) {
		return false
	}
	w.struck = string(request)
	return true
}

// canFail reports whether a request prepares or runs a statement that the fault could hit.
func (w *wire) canFail(request []byte) bool {
	const headerSize = 5
	if len(request) <= headerSize {
		return false
	}

	isTimeout := w.fault == statementTimeout || w.fault == lockTimeout
	if isTimeout && endsTx.Match(request[headerSize:]) {
		return false
	}

	if w.isMySQL {
		sequence, command := request[3], request[4]
		return sequence == 0 && (command == comQuery || command == comPrepare || command == comExecute)
	}
	return request[0] == 'Q' || request[0] == 'P' || request[0] == 'B'
}

// These are commands in MySQL's protocol.
const (
	comQuery   = 0x03
	comPrepare = 0x16
	comExecute = 0x17
)

// failingRequest returns a request that makes the server respond with the fault.
func (w *wire) failingRequest() []byte {
	if w.isMySQL {
		text := mySQLFaults[w.fault]
		return append([]byte{byte(1 + len(text)), 0, 0, 0, comQuery}, text...)
	}

	text := "do $$ begin " + postgreSQLFaults[w.fault] + "; end $$\x00"
	return append(binary.BigEndian.AppendUint32([]byte{'Q'}, uint32(4+len(text))), text...)
}

type faultyConn struct {
	net.Conn
	wire *wire
}

// Write reports no loss, because a network doesn't either.
func (c faultyConn) Write(request []byte) (int, error) {
	if !c.wire.shouldFail(request) {
		return c.Conn.Write(request)
	}

	switch c.wire.fault { //nolint:exhaustive // The other faults leave the socket open.
	case cut:
		// This makes the server hang up without a response.
		return len(request), c.Conn.(interface{ CloseWrite() error }).CloseWrite()
	case outage:
		c.wire.network.Down()
		return len(request), nil
	default:
		_, err := c.Conn.Write(c.wire.failingRequest())
		return len(request), err
	}
}
