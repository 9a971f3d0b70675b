package drivers

import (
	"context"
	"database/sql"
	"io"
	"net"
	"reflect"
)

// pgxDriverPackage is the import path of pgx's database/sql driver. It includes the major version,
// which fixes the signatures of the methods that [Pgx] calls through reflection.
const pgxDriverPackage = "github.com/jackc/pgx/v5/stdlib"

// Statement is a SQL statement for [Pgx.Send].
type Statement struct {
	Text string
	Args []any

	// To holds the destinations that the first row is scanned into. If it's nil, any rows are
	// discarded.
	To []any
}

// Pgx gives access to the pgx v5 connection behind a database/sql connection, so that several
// statements can share a round trip. It calls pgx's exported methods through reflection, because an
// import would link pgx into programs that use another driver.
//
// Pgx keeps the driver's connection after [sql.Conn.Raw] returns, which works because a sql.Conn
// has the same one until it's closed. IsReady and Send still call Raw, to take the connection's
// lock and to fail if it's closed.
type Pgx struct {
	sqlConn *sql.Conn
	pgxConn reflect.Value // a *pgx.Conn
	pgConn  pgConn
}

// pgConn is the subset of *pgconn.PgConn that [Pgx] uses.
type pgConn interface {
	Conn() net.Conn
	IsBusy() bool
	IsClosed() bool
}

// pgxRows is the subset of pgx.Rows that [Pgx] uses.
type pgxRows interface {
	Next() bool
	Scan(dest ...any) error
	Close()
	Err() error
}

// PgxOf returns the pgx connection behind conn, or nil if conn uses another driver. A driver that
// wraps pgx counts as another driver, since it has to see every statement.
func PgxOf(conn *sql.Conn) *Pgx {
	var pgx *Pgx

	// Raw fails only if conn is closed, in which case the result is nil.
	_ = conn.Raw(func(driverConn any) error {
		connType := reflect.TypeOf(driverConn)
		if connType.Kind() != reflect.Pointer || connType.Elem().PkgPath() != pgxDriverPackage {
			return nil
		}

		pgxConn := callChain(driverConn, methodConn)
		if lowLevel, ok := callChain(pgxConn, methodPgConn).(pgConn); ok {
			pgx = &Pgx{sqlConn: conn, pgxConn: reflect.ValueOf(pgxConn), pgConn: lowLevel}
		}
		return nil
	})
	return pgx
}

// Socket returns the network connection. It doesn't take the connection's lock, so call it before
// anything else can use or close the sql.Conn.
func (p *Pgx) Socket() net.Conn {
	return p.pgConn.Conn()
}

// IsReady reports whether [Pgx.Send] can be used, and returns false if p is nil. On a closed or
// busy connection, go through database/sql instead, because only its errors show that nothing was
// sent.
func (p *Pgx) IsReady() bool {
	if p == nil {
		return false
	}

	var isReady bool
	err := p.sqlConn.Raw(func(any) error {
		isReady = !p.pgConn.IsClosed() && !p.pgConn.IsBusy()
		return nil
	})
	return err == nil && isReady
}

// Send runs statements in one round trip and returns how many are known to have succeeded. If a
// statement fails, the server skips the rest. If a statement returns no row to scan, the error is
// [sql.ErrNoRows], but the later statements still run.
func (p *Pgx) Send(ctx context.Context, statements []Statement) (succeeded int, err error) {
	err = p.sqlConn.Raw(func(any) error {
		results := p.sendBatch(ctx, statements)

		var readErr error
		for _, statement := range statements {
			readErr = readResult(results, statement.To)
			if readErr != nil {
				break
			}
			succeeded++
		}

		closer := results.Interface().(io.Closer) //nolint:forcetypeassert // It's a pgx.BatchResults.
		if err := closer.Close(); err != nil {
			return err
		}
		return readErr
	})
	return succeeded, err
}

// sendBatch queues the statements in a new pgx.Batch, passes it to SendBatch and returns the
// pgx.BatchResults.
func (p *Pgx) sendBatch(ctx context.Context, statements []Statement) reflect.Value {
	// The *pgx.Batch parameter comes after the receiver and the context.
	const batchParam = 2

	send := methodSendBatch.lookup(p.pgxConn)
	batch := reflect.New(send.Type().In(batchParam).Elem())

	queue := methodQueue.lookup(batch)
	for _, statement := range statements {
		queue.CallSlice([]reflect.Value{batch, reflect.ValueOf(statement.Text), reflect.ValueOf(statement.Args)})
	}

	results := send.Call([]reflect.Value{p.pgxConn, reflect.ValueOf(&ctx).Elem(), batch})[0]
	return results.Elem()
}

// readResult reads the next result from a pgx.BatchResults, and scans its first row into dest
// unless dest is nil.
func readResult(results reflect.Value, dest []any) error {
	// Query's error can be ignored, because rows.Err returns it too.
	returned := methodQuery.lookup(results).Call([]reflect.Value{results})
	rows := returned[0].Interface().(pgxRows) //nolint:forcetypeassert // It's a pgx.Rows.

	var scanErr error
	if dest != nil {
		if rows.Next() {
			scanErr = rows.Scan(dest...)
		} else {
			scanErr = sql.ErrNoRows
		}
	}

	rows.Close()
	if err := rows.Err(); err != nil {
		return err
	}
	return scanErr
}
