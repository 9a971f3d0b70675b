package idempotencytest

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync"
	"sync/atomic"
)

// proxyDriverPrefix, followed by a real driver's name, is the name under which its proxy is
// registered.
const proxyDriverPrefix = "idempotencytest-"

// proxyDrivers maps the names of real drivers to their proxies. It's global because [sql.Register]
// accepts each name only once per process.
var (
	proxyDriversMu sync.Mutex
	proxyDrivers   = make(map[string]*proxyDriver)
)

// proxyDriver is the database/sql driver that a service uses for MySQL and SQLite. It wraps the
// real driver to record statements and inject faults, and requires that driver to implement the
// context-aware interfaces.
//
// All tests in the process share the proxy, so the DSN says which instance of which service is
// connecting.
type proxyDriver struct {
	driver.Driver

	splitDSN splitDSNFunc

	// instances maps each instance's ID to its *instanceConns.
	instances sync.Map
}

// splitDSNFunc splits the DSN that a service connects with into the instance's ID and the DSN for
// the real driver.
type splitDSNFunc func(dsn string) (instanceID, realDSN string)

// proxyDriverFor returns the proxy for a real driver, and registers the proxy on first use.
func proxyDriverFor(driverName string, splitDSN splitDSNFunc) (*proxyDriver, error) {
	proxyDriversMu.Lock()
	defer proxyDriversMu.Unlock()

	if proxy := proxyDrivers[driverName]; proxy != nil {
		return proxy, nil
	}

	// Open is the only way to look up a driver by name. It doesn't connect.
	db, err := sql.Open(driverName, "")
	if err != nil {
		return nil, err
	}

	proxy := &proxyDriver{Driver: db.Driver(), splitDSN: splitDSN}
	proxyDrivers[driverName] = proxy
	sql.Register(proxyDriverPrefix+driverName, proxy)

	return proxy, db.Close()
}

// addInstance allows a new instance of a service to connect.
func (p *proxyDriver) addInstance(id string, rec *recorder, injectedErr, closedErr error) *instanceConns {
	instance := &instanceConns{
		recorder:    rec,
		injectedErr: injectedErr,
		closedErr:   closedErr,
		unregister:  func() { p.instances.Delete(id) },
	}
	p.instances.Store(id, instance)
	return instance
}

// Open implements [driver.Driver].
func (p *proxyDriver) Open(dsn string) (driver.Conn, error) {
	instanceID, realDSN := p.splitDSN(dsn)

	instance, ok := p.instances.Load(instanceID)
	if !ok {
		return nil, errors.New("idempotencytest: Service.Driver only works with Service.DSN; " +
			"open the database with sql.Open(s.Driver, s.DSN)")
	}

	return instance.(*instanceConns).connect(func() (driver.Conn, error) {
		return p.Driver.Open(realDSN)
	})
}

// instanceConns tracks the connections of one instance of a service, so that a crash can close them
// all.
type instanceConns struct {
	recorder *recorder

	// injectedErr is what a statement returns for [faultSQLError].
	injectedErr error

	// closedErr is what every statement returns after a crash.
	closedErr error

	// unregister removes the instance from its [proxyDriver] at the end of the test. It's separate
	// from close, because a crashed instance that reconnects has to get closedErr.
	unregister func()

	// isClosed is atomic because statements read it while close holds mu and waits for them.
	isClosed atomic.Bool

	// mu guards lastConnID and conns.
	mu         sync.Mutex
	lastConnID int
	conns      []*driverConn
}

// connect wraps the real connection that open returns, unless the instance has crashed or stopped.
func (ic *instanceConns) connect(open func() (driver.Conn, error)) (driver.Conn, error) {
	ic.mu.Lock()
	defer ic.mu.Unlock()

	if ic.isClosed.Load() {
		return nil, ic.closedErr
	}

	realConn, err := open()
	if err != nil {
		return nil, err
	}

	ic.lastConnID++
	conn := &driverConn{Conn: realConn, instance: ic, id: ic.lastConnID, status: txIdle}
	ic.conns = append(ic.conns, conn)

	ic.recorder.connOpened(conn.id)
	ic.recorder.connReady(conn.id)
	return conn, nil
}

// close drops all connections and refuses new ones.
func (ic *instanceConns) close() {
	ic.mu.Lock()
	defer ic.mu.Unlock()

	ic.isClosed.Store(true)

	// Close the connections concurrently, because one may be waiting for a database lock that
	// another holds.
	var closing sync.WaitGroup
	for _, conn := range ic.conns {
		closing.Go(func() { _ = conn.Close() })
	}
	closing.Wait()

	ic.conns = nil
}
