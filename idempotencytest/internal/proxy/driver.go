package proxy

import (
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync"
	"sync/atomic"
)

// DriverPrefix followed by a real driver's name is the name under which its proxy is registered.
const DriverPrefix = "idempotencytest-"

// proxyDrivers maps the names of real drivers to their proxies. It's global because [sql.Register]
// accepts each name only once per process.
var (
	proxyDriversMu sync.Mutex
	proxyDrivers   = make(map[string]*Driver)
)

// Driver is the database/sql driver that a service uses for MySQL and SQLite. It wraps the
// real driver to record statements and inject faults, and requires that driver to implement the
// context-aware interfaces.
//
// All tests in the process share the proxy, so the DSN says which instance of which service is
// connecting.
type Driver struct {
	driver.Driver

	splitDSN SplitDSNFunc

	// instances maps each instance's ID to its *Instance.
	instances sync.Map
}

// SplitDSNFunc splits the DSN that a service connects with into the instance's ID and the DSN for
// the real driver.
type SplitDSNFunc func(dsn string) (instanceID, realDSN string)

// DriverFor returns the proxy for a real driver, and registers the proxy on first use.
func DriverFor(driverName string, splitDSN SplitDSNFunc) (*Driver, error) {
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

	proxy := &Driver{Driver: db.Driver(), splitDSN: splitDSN}
	proxyDrivers[driverName] = proxy
	sql.Register(DriverPrefix+driverName, proxy)

	return proxy, db.Close()
}

// AddInstance allows a new instance of a service to connect.
func (p *Driver) AddInstance(id string, rec *Recorder, injectedErr, closedErr error) *Instance {
	instance := &Instance{
		recorder:    rec,
		injectedErr: injectedErr,
		closedErr:   closedErr,
		Unregister:  func() { p.instances.Delete(id) },
	}
	p.instances.Store(id, instance)
	return instance
}

// Open implements [driver.Driver].
func (p *Driver) Open(dsn string) (driver.Conn, error) {
	instanceID, realDSN := p.splitDSN(dsn)

	instance, ok := p.instances.Load(instanceID)
	if !ok {
		return nil, errors.New("idempotencytest: Service.Driver only works with Service.DSN; " +
			"open the database with sql.Open(s.Driver, s.DSN)")
	}

	return instance.(*Instance).connect(func() (driver.Conn, error) {
		return p.Driver.Open(realDSN)
	})
}

// Instance tracks the connections of one instance of a service, so that a crash can close them
// all.
type Instance struct {
	recorder *Recorder

	// injectedErr is what a statement returns for [FaultSQLError].
	injectedErr error

	// closedErr is what every statement returns after a crash.
	closedErr error

	// Unregister removes the instance from its [Driver] at the end of the test. It's separate
	// from Close, because a crashed instance that reconnects has to get closedErr.
	Unregister func()

	// isClosed is atomic because statements read it while Close holds mu and waits for them.
	isClosed atomic.Bool

	// mu guards lastConnID and conns.
	mu         sync.Mutex
	lastConnID int
	conns      []*driverConn
}

// connect wraps the real connection that open returns, unless the instance has crashed or stopped.
func (ic *Instance) connect(open func() (driver.Conn, error)) (driver.Conn, error) {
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

// Close drops all connections and refuses new ones.
func (ic *Instance) Close() {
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
