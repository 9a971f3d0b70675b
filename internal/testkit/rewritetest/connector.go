package rewritetest

import (
	"context"
	"database/sql/driver"
)

// Interceptor returns the statement to send instead of the given one, or the error to fail it with.
type Interceptor func(ctx context.Context, statement string) (string, error)

// Intercept returns a connector whose statements pass through intercept, unless they're prepared.
func Intercept(inner driver.Connector, intercept Interceptor) driver.Connector {
	return Wrap(inner, func(c driver.Conn) driver.Conn {
		return &conn{contextConn: c.(contextConn), intercept: intercept}
	})
}

// Wrap returns a connector that passes each new connection through wrap. The result is used as it
// is, so its type and methods decide how the library and database/sql treat it.
func Wrap(inner driver.Connector, wrap func(driver.Conn) driver.Conn) driver.Connector {
	return connector{Connector: inner, wrap: wrap}
}

// ConnectorFor returns a connector for a connection string, which not every driver offers itself.
func ConnectorFor(d driver.Driver, source string) driver.Connector {
	return sourceConnector{driver: d, source: source}
}

type sourceConnector struct {
	driver driver.Driver
	source string
}

func (c sourceConnector) Connect(context.Context) (driver.Conn, error) {
	return c.driver.Open(c.source)
}

func (c sourceConnector) Driver() driver.Driver { return c.driver }

type connector struct {
	driver.Connector
	wrap func(driver.Conn) driver.Conn
}

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	inner, err := c.Connector.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return c.wrap(inner), nil
}

type contextConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type conn struct {
	contextConn
	intercept Interceptor
}

func (c *conn) ExecContext(ctx context.Context, statement string, args []driver.NamedValue) (driver.Result, error) {
	statement, err := c.intercept(ctx, statement)
	if err != nil {
		return nil, err
	}
	return c.contextConn.ExecContext(ctx, statement, argsFor(statement, args))
}

func (c *conn) QueryContext(ctx context.Context, statement string, args []driver.NamedValue) (driver.Rows, error) {
	statement, err := c.intercept(ctx, statement)
	if err != nil {
		return nil, err
	}
	return c.contextConn.QueryContext(ctx, statement, argsFor(statement, args))
}

// PrepareContext is for the proxy of idempotencytest, which requires the method.
func (c *conn) PrepareContext(_ context.Context, statement string) (driver.Stmt, error) {
	return c.Prepare(statement)
}

// argsFor drops the arguments of a statement that has been replaced by [Failure], which takes none.
func argsFor(statement string, args []driver.NamedValue) []driver.NamedValue {
	if statement == Failure {
		return nil
	}
	return args
}
